//! Encodes commands as described in `docs/internals/formats.md`, section "Log entry payload".

use std::sync::Arc;

use super::{
    registry::by_number,
    turns::{CLAIM, TURN},
};
use crate::{
    Command, Database,
    codec::{DecodeError, Decoder, Encoding, put_bytes, put_list, put_varint},
    exec::{
        acl::UserId,
        command::{Args, Sender},
        spec::{
            BATCH, CHANGES_METADATA, Categories, CommandTree, RUNS_SCRIPT, Spec, USES_INDEXES, WHOLE_DATABASE,
        },
        turn::{Claim, Turn, Waiter},
    },
};

/// Flag in the database byte: the arguments are followed by the user whose permissions apply.
const BY_USER: u8 = 0x80;
/// Flag in the database byte: the arguments are followed by the author's name.
const BY_AUTHOR: u8 = 0x40;
/// Flags in the database byte that encode the [`Sender`].
const FROM_PROXY: u8 = 0x20;
const FROM_SERVER: u8 = 0x10;

/// Length of the shortest command: a number, a database, and no arguments.
pub(crate) const COMMAND_BYTES_MIN: usize = 3;

impl Encoding for Command {
    const NAME: &'static str = "command";
    const VERSION: u8 = 2;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, u64::from(self.spec().number));
        let flag = match &self.args {
            Args::ByUser(..) => BY_USER,
            Args::ByAuthor(..) => BY_AUTHOR,
            _ => 0,
        };
        let sender = match self.sender {
            Sender::Client => 0,
            Sender::Proxy => FROM_PROXY,
            Sender::Server => FROM_SERVER,
        };
        out.push(self.database().number() | flag | sender);
        match &self.args {
            Args::Commands(commands) => put_list(out, commands, |out, command| command.write(out)),
            Args::Claim(claim) => {
                put_bytes(out, &claim.queue);
                claim.waiter.write(out);
                put_varint(out, claim.ms);
            }
            Args::Turn(turn) => {
                put_bytes(out, &turn.queue);
                turn.waiter.write(out);
                put_varint(out, turn.ahead);
                put_list(out, &turn.claimed, |out, queue| put_bytes(out, queue));
                turn.commands.iter().for_each(|command| command.write(out));
            }
            _ => put_list(out, self.args(), |out, arg| put_bytes(out, arg)),
        }
        match &self.args {
            Args::ByUser(user, _) => user.write(out),
            Args::ByAuthor(name, _) => put_bytes(out, name),
            _ => {}
        }
    }

    fn read(from: &mut Decoder) -> Result<Command, DecodeError> {
        read(from, true)
    }
}

fn read(from: &mut Decoder, may_hold_commands: bool) -> Result<Command, DecodeError> {
    let number = u16::try_from(from.varint()?).ok();
    let spec = number.and_then(by_number).ok_or(DecodeError::Invalid("a command's number is unknown"))?;
    let database = from.byte()?;
    let (sender, database) = match database & (FROM_PROXY | FROM_SERVER) {
        FROM_PROXY if spec.has(RUNS_SCRIPT | WHOLE_DATABASE) || has_defining_subcommand(spec) => {
            (Sender::Proxy, database & !FROM_PROXY)
        }
        FROM_SERVER if spec.is_in(Categories::LIST | Categories::SORTEDSET) => {
            (Sender::Server, database & !FROM_SERVER)
        }
        _ => (Sender::Client, database),
    };
    let flag = match database & (BY_USER | BY_AUTHOR) {
        BY_USER if spec.has(RUNS_SCRIPT | USES_INDEXES) => BY_USER,
        BY_AUTHOR if !spec.has(BATCH) && spec.number != CLAIM.number => BY_AUTHOR,
        _ => 0,
    };
    let database =
        Database::new(database & !flag).ok_or(DecodeError::Invalid("a command's database is unknown"))?;
    if spec.has(BATCH) && !may_hold_commands {
        return Err(DecodeError::Invalid("a BATCH contains another BATCH"));
    }
    if let Some(args) = read_fields(spec, from)? {
        return Ok(Command::from_parts(spec, database, args));
    }
    let count = from.count(1)?;
    if spec.check_arity(count).is_err() {
        return Err(DecodeError::Invalid("a command has the wrong number of arguments"));
    }
    let args = match (count, flag) {
        (0, 0) => Args::Zero,
        (1, 0) => Args::One(from.bytes()?),
        (2, 0) => Args::Two([from.bytes()?, from.bytes()?]),
        _ => {
            let args = from.elements(count, Decoder::bytes)?.into();
            match flag {
                BY_USER => Args::ByUser(UserId::read(from)?, args),
                BY_AUTHOR => Args::ByAuthor(from.bytes()?, args),
                _ => Args::Many(args),
            }
        }
    };
    let spec = spec.resolve(args.as_slice()).map_err(|_| DecodeError::Invalid("a subcommand is invalid"))?;
    Ok(Command::from_parts(spec, database, args).sent_by(sender))
}

fn has_defining_subcommand(spec: &Spec) -> bool {
    spec.subcommands().iter().any(|subcommand| subcommand.has(CHANGES_METADATA))
}

/// Reads the structured arguments of an internal command, or returns `None` for other commands.
fn read_fields(spec: &Spec, from: &mut Decoder) -> Result<Option<Args>, DecodeError> {
    Ok(Some(match spec.number {
        number if number == CLAIM.number => Args::Claim(Arc::new(Claim {
            queue: from.bytes()?,
            waiter: Waiter::read(from)?,
            ms: from.varint()?,
        })),
        number if number == TURN.number => Args::Turn(Arc::new(Turn {
            queue: from.bytes()?,
            waiter: Waiter::read(from)?,
            ahead: from.varint()?,
            claimed: from.list(1, |from| from.bytes())?,
            commands: [read(from, false)?, read(from, false)?],
        })),
        _ if spec.has(BATCH) => {
            Args::Commands(from.list(COMMAND_BYTES_MIN, |from| read(from, false))?.into())
        }
        _ => return Ok(None),
    }))
}
