//! Turns messages and answers into the lines of a transcript.

use bytes::Bytes;
use pontoon_kv::Reply;
use pontoon_replica::{Answer, Message, MessageKind, Ticket};

use super::Script;

impl Script {
    pub(super) fn describe(&mut self, message: &Message) -> String {
        let index = self.relative(message.index.0);
        let action = match message.kind {
            MessageKind::Append => {
                format!("append {index}+{} commit {}", message.entries.len(), self.relative(message.commit.0))
            }
            MessageKind::AppendResponse if message.reject => format!("reject {index}"),
            MessageKind::AppendResponse => format!("acknowledge {index}"),
            MessageKind::Heartbeat if message.context.is_empty() => "heartbeat".to_string(),
            MessageKind::Heartbeat => format!("confirm {}", self.round(&message.context)),
            MessageKind::HeartbeatResponse => "heartbeat response".to_string(),
            MessageKind::Propose => format!("propose {}", message.entries.len()),
            MessageKind::ReadIndex => {
                let round = self.round(&message.entries[0].data);
                format!("read index for {round} in term {}?", message.term.0)
            }
            MessageKind::ReadIndexResponse => {
                format!("read index for {}: {index}", self.round(&message.entries[0].data))
            }
            MessageKind::ProposalsDropped => format!("repeat after {index}"),
            MessageKind::Synced => format!("synced {index}"),
            MessageKind::TimeoutNow => "lead".to_string(),
            other => format!("{other:?}"),
        };
        match message.read_floor.0 {
            0 => format!("n{} < {action}", message.to.0),
            floor => format!("n{} < {action}, floor {}", message.to.0, self.relative(floor)),
        }
    }

    fn round(&mut self, name: &Bytes) -> char {
        if name == "x" {
            return 'x';
        }
        let at = self.rounds.iter().position(|round| round == name).unwrap_or_else(|| {
            self.rounds.push(name.clone());
            self.rounds.len() - 1
        });
        (b'a' + at as u8) as char
    }

    pub(super) fn relative(&self, index: u64) -> i64 {
        index as i64 - self.first as i64
    }
}

pub(super) fn describe_answer(Ticket(ticket): Ticket, answer: &Answer) -> String {
    match answer {
        Answer::Reply(Reply::Integer(number)) => format!("{ticket}: {number}"),
        Answer::Reply(reply) => format!("{ticket}: {reply:?}"),
        Answer::ReadIndex { index, .. } => format!("{ticket}: read index {}", index.0),
        Answer::Opened(_) => format!("{ticket}: opened"),
        Answer::Done => format!("{ticket}: done"),
        Answer::NotExecuted(reason) => format!("{ticket}: not executed ({reason:?})"),
        Answer::Unknown(reason) => format!("{ticket}: unknown ({reason:?})"),
    }
}
