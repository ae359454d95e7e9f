//! The interactive prompt.

use std::{env, io::ErrorKind, mem, path::PathBuf};

use bytes::Bytes;
use nix::sys::signal::Signal;
use pontoon_cli_support::terminal::{failure::Failure, output};
use rustyline::{CompletionType, Config, Editor, error::ReadlineError, history::MemHistory};

use super::{
    client::{Client, Outcome},
    context::is_command,
    history::HistoryFile,
    script::{is_exit, parse_line},
    syntax::Syntax,
    terminal,
};
use crate::process::signals::INTERRUPTED;

const HISTORY_LINES_MAX: usize = 1000;

const HELP: &str = "\
Type a Redis command, or `help COMMAND` for its syntax.
Tab completes, Ctrl-R searches the history, Ctrl-C interrupts a wait, and Ctrl-D exits.";

const NOT_UTF8: &str = r#"not executed: the input isn't UTF-8, so write other bytes as in "\xff""#;

/// What to do after a line.
enum Next {
    Continue,
    /// Skip the other lines that were pasted with it, or typed ahead.
    SkipAfterError,
    /// Likewise, but keep what has been typed since Ctrl-C, which flushes the terminal's input.
    SkipAfterInterrupt,
    Exit,
}

pub fn run(client: &mut Client, history_file: Option<PathBuf>) -> Result<(), Failure> {
    let config = Config::builder().max_history_size(HISTORY_LINES_MAX).map_err(unusable)?;
    let config = config.completion_type(CompletionType::List).auto_add_history(true).build();
    let path = history_file.or_else(|| Some(env::home_dir()?.join(".pontoon_history")));
    let mut history = HistoryFile::open(path, &config);
    let mut editor = new_editor(&config, MemHistory::with_config(&config))?;
    for line in history.lines() {
        editor.add_history_entry(line).map_err(unusable)?;
    }
    output::print_line(HELP);
    loop {
        let next = match editor.readline(&prompt(client)) {
            Ok(text) => run_lines(&text, client, &mut history)?,
            Err(ReadlineError::Interrupted) => Next::Continue,
            Err(ReadlineError::Eof) => Next::Exit,
            Err(ReadlineError::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                Failure::new(NOT_UTF8).print();
                Next::SkipAfterError
            }
            Err(error) => return Err(unusable(error)),
        };
        match next {
            Next::Continue => continue,
            // Unless the terminal marks a paste, the rest of it is still to be read.
            Next::SkipAfterError => terminal::discard_input(),
            Next::SkipAfterInterrupt => {}
            Next::Exit => return Ok(()),
        }
        // The editor reads ahead, and has no way to empty its buffer.
        editor = new_editor(&config, mem::take(editor.history_mut()))?;
    }
}

fn new_editor(config: &Config, history: MemHistory) -> Result<Editor<Syntax, MemHistory>, Failure> {
    let mut editor = Editor::with_history(config.clone(), history).map_err(unusable)?;
    editor.set_helper(Some(Syntax));
    Ok(editor)
}

/// Runs a typed line, or all the lines of a paste.
fn run_lines(text: &str, client: &mut Client, history: &mut HistoryFile) -> Result<Next, Failure> {
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        match run_line(line, client, history)? {
            Next::Continue => {}
            Next::Exit => return Ok(Next::Exit),
            skip => {
                if lines.next().is_some() {
                    output::print_warning("the remaining lines were skipped");
                }
                return Ok(skip);
            }
        }
    }
    Ok(Next::Continue)
}

fn run_line(line: &str, client: &mut Client, history: &mut HistoryFile) -> Result<Next, Failure> {
    let words = match parse_line(&Bytes::copy_from_slice(line.as_bytes())) {
        Ok(words) => words,
        Err(reason) => {
            Failure::new(format_args!("not executed: {reason}")).print();
            return Ok(Next::SkipAfterError);
        }
    };
    if words.is_empty() {
        return Ok(Next::Continue);
    }
    if is_exit(&words) {
        return Ok(Next::Exit);
    }
    if is_command(&words, "help") {
        output::print_line(Syntax::describe(&words[1..]).as_deref().unwrap_or(HELP));
        return Ok(Next::Continue);
    }
    let next = match client.execute(&words) {
        Ok(Outcome::Succeeded) => {
            history.add(line, &words);
            return Ok(Next::Continue);
        }
        Ok(Outcome::Failed(_)) => return Ok(Next::Continue),
        Ok(Outcome::FailedFatally(_)) => Next::SkipAfterError,
        Ok(Outcome::Interrupted { signal: Signal::SIGINT, answered }) => {
            // This is how a subscription ends.
            if matches!(answered.as_deref(), Some(Outcome::Succeeded)) {
                history.add(line, &words);
            }
            output::print_line("");
            Next::SkipAfterInterrupt
        }
        Ok(Outcome::Interrupted { .. }) => return Err(Failure::silent(INTERRUPTED)),
        Err(failure) => {
            failure.print();
            Next::SkipAfterError
        }
    };
    if client.connection().is_none() {
        output::print_line("The next command will reconnect, without any MULTI, WATCH or CLIENT settings.");
    }
    Ok(next)
}

/// Returns a prompt such as `pontoon[1](TX)> `, with the same marks as in `redis-cli`.
fn prompt(client: &Client) -> String {
    let direct = if client.connection().is_some_and(|it| it.is_direct()) { " (direct)" } else { "" };
    let database = match client.context().database() {
        0 => String::new(),
        database => format!("[{database}]"),
    };
    let transaction = if client.context().is_in_transaction() { "(TX)" } else { "" };
    format!("pontoon{direct}{database}{transaction}> ")
}

fn unusable(error: ReadlineError) -> Failure {
    Failure::new(format_args!("cannot use the terminal: {error}"))
}
