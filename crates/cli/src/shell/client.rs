//! Executes commands and prints their replies.

use std::{
    fs::File,
    io::{self, Write},
    os::fd::AsFd,
};

use bytes::Bytes;
use nix::sys::signal::Signal;
use pontoon_cli_support::{
    login::{with_advice, without_secrets},
    terminal::failure::{FAILED, Failure, UNKNOWN},
};
use pontoon_kv::Database;
use pontoon_resp::{ErrorCode, Reply, parse_integer};

use super::{
    connection::Connection,
    connector::Connector,
    context::{Context, is_command},
    format::{Format, printable},
    syntax::Syntax,
};
use crate::process::signals::{INTERRUPTED, Interrupts};

const ABORTED: &str = "the transaction was not executed, because a watched key has changed";

/// How the errors for a command that wasn't understood begin. It may have been meant as a
/// prerequisite of the next ones, or the input may not be commands at all.
const NOT_UNDERSTOOD: [&str; 5] = [
    "ERR unknown command",
    "ERR unknown subcommand",
    "ERR wrong number of arguments",
    "ERR syntax error",
    "EXECABORT Transaction discarded because of: wrong number of arguments",
];

/// A client that prints its replies on stdout. If its connection ends, the next command opens a new
/// one with the same user, protocol and database.
pub struct Client {
    connector: Connector,
    connection: Option<Connection>,
    context: Context,
    format: Format,
    /// The original stdout, because the prompt redirects stdout to the terminal.
    output: File,
    interrupts: Interrupts,
    exit_code: Option<u8>,
}

/// How a command has ended. Its replies have been printed.
#[derive(Debug)]
pub enum Outcome {
    Succeeded,
    /// The reply was this error, or contained it.
    Failed(String),
    /// Like `Failed`, but the commands that were meant to follow must not run.
    FailedFatally(String),
    /// A signal arrived meanwhile.
    Interrupted {
        signal: Signal,
        /// The outcome if the command was answered, or `None` if it was canceled.
        answered: Option<Box<Outcome>>,
    },
}

/// The replies that a command gets if it succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replies {
    /// Any push that comes first is an invalidation, rather than the reply.
    One,
    /// One confirmation per channel.
    Confirmations(usize),
    /// Messages keep arriving until the connection ends.
    Endless,
    /// The server closes the connection instead of replying.
    Hangup,
}

impl Client {
    pub fn connect(
        connector: Connector,
        database: u8,
        format: Format,
        interrupts: Interrupts,
    ) -> Result<Client, Failure> {
        let context = Context::new(database);
        let connection = Some(open(&connector, &context)?);
        let output = io::stdout().as_fd().try_clone_to_owned();
        let output = output.map_err(|error| Failure::new(format_args!("cannot use stdout: {error}")))?.into();
        Ok(Client { connector, connection, context, format, output, interrupts, exit_code: None })
    }

    pub fn context(&self) -> &Context {
        &self.context
    }

    pub fn connection(&self) -> Option<&Connection> {
        self.connection.as_ref()
    }

    /// Returns the exit code for the worst failure so far, or `None` if every command succeeded.
    pub fn exit_code(&self) -> Option<u8> {
        self.exit_code
    }

    /// Returns the exit code after a signal, which must not hide an unknown outcome.
    pub fn exit_code_after_interrupt(&self) -> u8 {
        self.exit_code.filter(|code| *code == UNKNOWN).unwrap_or(INTERRUPTED)
    }

    /// Executes a command. Fails if there is no reply to print, or it can't be printed.
    pub fn execute(&mut self, words: &[Bytes]) -> Result<Outcome, Failure> {
        let executed = self.try_execute(words);
        if let Err(failure) = &executed {
            self.exit_code = self.exit_code.max(Some(failure.code()));
        }
        executed
    }

    /// Sends a request outside a transaction, and returns its reply without printing it.
    pub fn call(&mut self, words: &[Bytes]) -> io::Result<Reply> {
        self.connected()?.call(words)
    }

    /// Sends encoded requests that get one reply each, without waiting for those replies.
    pub fn send_pipelined(&mut self, requests: &[u8]) -> io::Result<()> {
        self.connected()?.send_encoded(requests)
    }

    /// Waits for the outcome of the oldest pipelined request, which is `words`.
    pub fn receive_pipelined(&mut self, words: &[Bytes]) -> io::Result<Outcome> {
        loop {
            let reply = self.connected()?.receive(|| false)?;
            if let Some(reply) = reply.filter(|reply| !matches!(reply, Reply::Push(_))) {
                // No other prerequisite is pipelined.
                let is_prerequisite = is_command(words, "multi");
                self.context.on_reply(words, &reply);
                return Ok(self.failure_in(words, &reply, is_prerequisite).unwrap_or(Outcome::Succeeded));
            }
        }
    }

    fn connected(&mut self) -> io::Result<&mut Connection> {
        self.connection.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn try_execute(&mut self, words: &[Bytes]) -> Result<Outcome, Failure> {
        if is_command(words, "client|reply") {
            return Err(Failure::new("not executed: this client needs every reply, so omit CLIENT REPLY"));
        }
        if self.format == Format::Hidden && Replies::of(words) == Replies::Endless {
            return Err(Failure::new("not executed: --pipe prints no messages, so it can't subscribe"));
        }
        // The server would notice only during `EXEC`, and run the rest in the current database.
        if self.context.is_in_transaction() && selects_missing_database(words) {
            return Err(Failure::new("not executed: there is no such database"));
        }
        let is_new = self.connection.is_none();
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.reconnect(words)?,
        };
        // The proxy would stop a server of its own choice.
        if is_command(words, "shutdown") && !connection.is_direct() {
            self.connection = Some(connection);
            return Err(Failure::new(
                "not executed: use --direct and --servers to choose the server to stop",
            ));
        }
        let (outcome, signal) = self.interrupts.clone().defer(|| {
            let outcome = self.exchange(&mut connection, words);
            // A new connection has anticipated the command's success.
            let is_mismatched = is_new && matches!(outcome, Ok(Some(Outcome::FailedFatally(_))));
            if outcome.is_ok() && !is_mismatched && !connection.is_closing() {
                self.connection = Some(connection);
            } else {
                drop(connection);
                self.context.on_disconnected();
            }
            outcome
        });
        Ok(match (outcome?, signal) {
            (outcome, Some(signal)) => Outcome::Interrupted { signal, answered: outcome.map(Box::new) },
            (outcome, None) => outcome.expect("only a signal cancels a command"),
        })
    }

    /// Opens a connection for a command. If that command chooses a user or a database, the
    /// connection starts out with it, because the previous choice may no longer be accepted.
    fn reconnect(&self, words: &[Bytes]) -> Result<Connection, Failure> {
        let mut context = self.context.clone();
        context.adopt(words);
        open(&self.connector, &context)
    }

    /// Sends a command and prints its replies. Returns `None` if it was canceled.
    fn exchange(&mut self, connection: &mut Connection, words: &[Bytes]) -> Result<Option<Outcome>, Failure> {
        let is_queued = self.context.is_in_transaction() && !is_command(words, "exec");
        let unknown = |error: io::Error| match is_queued {
            true => Failure::new(format_args!("not executed: {error}")),
            false => Failure::with_code(UNKNOWN, format!("the command may have been executed: {error}")),
        };
        let expected = Replies::of(words);
        let is_prerequisite = self.context.is_prerequisite(words);
        let mut received = 0;
        connection.send(words).map_err(unknown)?;
        loop {
            let reply = match connection.receive(|| self.interrupts.is_pending()) {
                Ok(Some(reply)) => reply,
                // A server cancels only blocking commands, so this one has failed.
                Ok(None) if received == 0 && connection.is_direct() && !Syntax::may_block(words) => {
                    return Err(unknown(io::Error::other("the connection was closed")));
                }
                Ok(None) => return Ok((received > 0).then_some(Outcome::Succeeded)),
                Err(_) if expected == Replies::Hangup => return Ok(Some(Outcome::Succeeded)),
                Err(error) if received == 0 => return Err(unknown(error)),
                Err(error) => {
                    return Err(Failure::new(format_args!("no more messages will arrive: {error}")));
                }
            };
            if expected == Replies::One && matches!(reply, Reply::Push(_)) {
                // A script that reads the output expects only replies.
                if self.format == Format::Terminal {
                    self.output.write_all(&self.format.render(&[], &reply)).map_err(unknown)?;
                }
                continue;
            }
            received += 1;
            self.context.on_reply(words, &reply);
            self.print(words, &reply)?;
            if let Some(failed) = self.failure_in(words, &reply, is_prerequisite) {
                return Ok(Some(failed));
            }
            let is_complete = match expected {
                Replies::One | Replies::Hangup => true,
                Replies::Confirmations(count) => received == count,
                Replies::Endless => false,
            };
            if is_complete || self.context.is_in_transaction() {
                return Ok(Some(Outcome::Succeeded));
            }
        }
    }

    /// Returns the outcome of a command that has failed, and raises the exit code.
    fn failure_in(&mut self, words: &[Bytes], reply: &Reply, is_prerequisite: bool) -> Option<Outcome> {
        let error = error_of(words, reply)?;
        let code = if ErrorCode::Unknown.begins(error) { UNKNOWN } else { FAILED };
        self.exit_code = self.exit_code.max(Some(code));
        let is_exec = is_command(words, "exec");
        let misunderstood = match reply {
            Reply::Array(replies) if is_exec => replies.iter().find_map(not_understood),
            _ => not_understood(reply),
        };
        // Continuing through an outage would leave gaps that are hard to find.
        let is_fatal = is_prerequisite
            || misunderstood.is_some()
            || ErrorCode::of(error).is_some_and(ErrorCode::is_retryable);
        // The arguments of a mistyped `AUTH` mustn't end up in a job's error log.
        let mut error = printable(without_secrets(misunderstood.unwrap_or(error)).as_bytes());
        if is_fatal && is_exec && matches!(reply, Reply::Array(_)) {
            error = format!("executed, but one command failed with {error}");
        }
        if misunderstood.is_some() && is_command(words, "user") {
            error += " (each line of a users.acl becomes an ACL SETUSER: see docs/operations/users.md#rules-from-redis)";
        }
        Some(if is_fatal { Outcome::FailedFatally(error) } else { Outcome::Failed(error) })
    }

    /// Prints a reply. A failure says what became of the command, since the reply can't.
    fn print(&mut self, words: &[Bytes], reply: &Reply) -> Result<(), Failure> {
        let Err(cause) = self.output.write_all(&self.format.render(words, reply)) else { return Ok(()) };
        let outcome = match error_of(words, reply) {
            Some(error) => {
                format!("the command got the error \"{}\"", printable(without_secrets(error).as_bytes()))
            }
            None if self.context.is_in_transaction() => {
                return Err(Failure::new(format_args!(
                    "the transaction was not executed: cannot write to stdout: {cause}"
                )));
            }
            None => "the command was executed".to_string(),
        };
        // With exit code 1, a script might run the command again.
        Err(Failure::with_code(
            UNKNOWN,
            format!("{outcome}, but its reply can't be written to stdout: {cause}"),
        ))
    }
}

impl Replies {
    fn of(words: &[Bytes]) -> Replies {
        let is_any = |names: &[&str]| names.iter().any(|name| is_command(words, name));
        if is_any(&["subscribe", "psubscribe", "ssubscribe", "monitor"]) {
            Replies::Endless
        } else if is_any(&["unsubscribe", "punsubscribe", "sunsubscribe"]) {
            Replies::Confirmations(words[1..].len().max(1))
        } else if is_command(words, "shutdown") {
            Replies::Hangup
        } else {
            Replies::One
        }
    }
}

fn open(connector: &Connector, context: &Context) -> Result<Connection, Failure> {
    let mut connection = match context.login() {
        Some(login) => connector.with_login(login.clone()).connect()?,
        None => connector.connect()?,
    };
    for request in context.requests() {
        let error = match connection.call(&request) {
            Ok(Reply::Error(error)) => with_advice(&printable(error.as_bytes())),
            Ok(_) => continue,
            Err(error) => error.to_string(),
        };
        let name = String::from_utf8_lossy(&request[0]).to_uppercase();
        return Err(Failure::new(format_args!("not executed, because {name} failed: {error}")));
    }
    Ok(connection)
}

fn selects_missing_database(words: &[Bytes]) -> bool {
    let database = |word: &Bytes| Database::new(parse_integer(word)?.try_into().ok()?);
    is_command(words, "select") && words.get(1).and_then(database).is_none()
}

/// Returns the error in a reply if it says that the command wasn't understood.
fn not_understood(reply: &Reply) -> Option<&str> {
    match reply {
        Reply::Error(error) if NOT_UNDERSTOOD.iter().any(|start| error.starts_with(start)) => Some(error),
        _ => None,
    }
}

/// Returns the reason why a command has failed, if it has.
fn error_of<'a>(words: &[Bytes], reply: &'a Reply) -> Option<&'a str> {
    if is_command(words, "exec") && *reply == Reply::Nil { Some(ABORTED) } else { first_error(reply) }
}

/// Finds an error at any depth, such as among the results of `EXEC`.
fn first_error(reply: &Reply) -> Option<&str> {
    match reply {
        Reply::Error(error) => Some(error),
        Reply::Array(replies) | Reply::Set(replies) => replies.iter().find_map(first_error),
        Reply::Map(pairs) => pairs.iter().find_map(|(key, value)| first_error(key).or(first_error(value))),
        _ => None,
    }
}
