//! `pontoon cli`: runs Redis commands from the arguments, from stdin, or at a prompt.
//!
//! ```text
//!   arguments ─┐               ┌─ socket pair ─► embedded proxy ─► any server
//!   stdin ─────┼─► Client ─► Connection
//!   prompt ────┘               └─ TCP, as a fallback ────────────► one server
//! ```
//!
//! Commands run one at a time, except with `--pipe`. Nothing in this module ever resends one:
//! retries are left to the proxy, whose sessions make them safe.

mod client;
mod connection;
mod connector;
mod context;
mod format;
mod history;
mod load;
mod prompt;
mod script;
mod syntax;
mod terminal;

use std::{
    ffi::OsString,
    io::{self, IsTerminal},
    mem,
    num::NonZero,
    os::unix::ffi::OsStringExt,
};

use bytes::Bytes;
use pontoon_cli_support::terminal::{failure::Failure, output};
use pontoon_net::input;
use pontoon_resp::Reply;

use self::{
    client::{Client, Outcome},
    connector::Connector,
    format::{Format, printable},
};
use crate::{
    args::ShellArgs,
    commands::client::{request_bytes_max, unreadable_stdin},
    process::signals::Interrupts,
};

const SCAN_COUNT_DEFAULT: u32 = 1000;

const REDIS_CLI_FLAGS: &str = "not executed: instead of redis-cli's -h, -p, -a and -u, use \
    --servers HOST:PORT and PONTOON_PASSWORD. See --help for all options";

pub fn run(mut args: ShellArgs) -> Result<(), Failure> {
    // A server would quote a URL, with its password, as an unknown command.
    let starts_with_url = args.command.first().is_some_and(|word| word.to_string_lossy().contains("://"));
    if !args.redis_cli_flags.is_empty() || starts_with_url {
        return Err(Failure::new(REDIS_CLI_FLAGS));
    }
    let interrupts = Interrupts::start()?;
    let mut words: Vec<Bytes> =
        mem::take(&mut args.command).into_iter().map(|word| word.into_vec().into()).collect();
    if args.last_from_stdin {
        words.push(input::read_bytes(io::stdin(), request_bytes_max()).map_err(unreadable_stdin)?.into());
    }
    let is_formatted = args.no_raw || !args.raw && io::stdout().is_terminal();
    let format = match (args.pipe, is_formatted) {
        (true, _) => Format::Hidden,
        (false, true) => Format::Terminal,
        (false, false) => Format::Raw,
    };
    let connector = Connector::new(args.client, args.timeout.0, args.direct)?;
    let mut client = Client::connect(connector, args.database, format, interrupts.clone())?;
    if !words.is_empty() {
        if let Outcome::Interrupted { .. } = client.execute(&words)? {
            return Err(Failure::silent(client.exit_code_after_interrupt()));
        }
    } else if args.scan {
        scan(&mut client, args.pattern, args.count, format)?;
    } else if io::stdin().is_terminal() && !args.pipe {
        terminal::attach(&interrupts)?;
        prompt::run(&mut client, args.history_file)?;
    } else {
        interrupts.defer(|| load::run(&mut client, args.pipe, &interrupts)).0?;
    }
    client.exit_code().map_or(Ok(()), |code| Err(Failure::silent(code)))
}

/// Prints the matching keys, one per line.
fn scan(
    client: &mut Client,
    pattern: Option<OsString>,
    count: Option<NonZero<u32>>,
    format: Format,
) -> Result<(), Failure> {
    let incomplete = |reason: &str| Failure::new(format_args!("the list of keys is incomplete: {reason}"));
    let pattern = pattern.map_or(b"*".to_vec(), OsString::into_vec);
    let count = count.map_or(SCAN_COUNT_DEFAULT, NonZero::get).to_string();
    let mut request: [Bytes; 6] =
        ["SCAN".into(), "0".into(), "MATCH".into(), pattern.into(), "COUNT".into(), count.into()];
    loop {
        let page = match client.call(&request).map_err(|error| incomplete(&error.to_string()))? {
            Reply::Array(page) => page,
            Reply::Error(error) => return Err(incomplete(&printable(error.as_bytes()))),
            _ => Vec::new(),
        };
        let [Reply::Bytes(cursor), Reply::Array(keys)] = &page[..] else {
            return Err(incomplete("the reply to SCAN is malformed"));
        };
        output::write_result(&[&Vec::from_iter(keys.iter().flat_map(|key| format.render(&[], key)))])?;
        if cursor == "0" {
            break;
        }
        request[1] = cursor.clone();
    }
    match may_be_one_shard(client).map_err(|error| incomplete(&error.to_string()))? {
        true => Err(incomplete(
            "a direct connection reaches only one shard. Omit --direct, and give the user +session and \
             +pontoon|members",
        )),
        false => Ok(()),
    }
}

/// Whether the server is in cluster mode, and doesn't show that it owns all slots. Any user may send
/// `HELLO`, and a proxy never reports that mode.
fn may_be_one_shard(client: &mut Client) -> io::Result<bool> {
    let is_cluster = match client.call(&["HELLO".into()])? {
        Reply::Array(fields) => fields.contains(&Reply::Bytes("cluster".into())),
        Reply::Map(fields) => fields.iter().any(|(_, value)| *value == Reply::Bytes("cluster".into())),
        _ => false,
    };
    if !is_cluster {
        return Ok(false);
    }
    let Reply::Bytes(info) = client.call(&["INFO".into(), "raft".into()])? else { return Ok(true) };
    Ok(!String::from_utf8_lossy(&info).lines().any(|line| line == "raft_slots:0-16383"))
}
