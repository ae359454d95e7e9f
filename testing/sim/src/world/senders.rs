//! The senders of requests, and direct connections whose requests and users a test chooses.

use std::collections::BTreeMap;

use pontoon_replica::{Answer, Request, Sender, Unknown};

use super::{World, connections::CONNECTED};
use crate::{
    client::Attempt,
    cluster::{ClientId, Server},
    command::{parse, words},
};

/// Client id of the requests from [`World::send_as`].
pub(super) const CHOSEN_SENDER: ClientId = ClientId::MAX - 21;

/// The requests from [`World::send_as`] whose answers the test hasn't taken yet.
#[derive(Debug, Default)]
pub(super) struct ChosenSenders {
    last: Attempt,
    requests: BTreeMap<Attempt, (Sender, Option<Answer>)>,
}

impl World {
    /// Sends a command directly to a server. Returns a number for [`World::take_answer`].
    pub fn send_as(&mut self, server: Server, sender: Sender, command: &str) -> u64 {
        self.chosen_senders.last += 1;
        let number = self.chosen_senders.last;
        self.chosen_senders.requests.insert(number, (sender, None));
        self.on_request(server, CHOSEN_SENDER, number, Request::Plain(parse(&words(command))), false);
        number
    }

    /// Takes the answer to a request from [`World::send_as`], if it has arrived.
    pub fn take_answer(&mut self, number: u64) -> Option<Answer> {
        let answer = self.chosen_senders.requests.get_mut(&number)?.1.take()?;
        self.chosen_senders.requests.remove(&number);
        Some(answer)
    }

    pub(super) fn on_chosen_sender_answer(&mut self, number: u64, answer: Option<Answer>) {
        let (_, slot) = self.chosen_senders.requests.get_mut(&number).expect("a request has one answer");
        *slot = answer.or(Some(Answer::Unknown(Unknown::Stopping)));
    }

    pub(super) fn sender_of(&self, client: ClientId, attempt: Attempt, request: &Request) -> Sender {
        let user = if let Request::WithId(id, _) = request { id.sender.user } else { Default::default() };
        match client {
            CHOSEN_SENDER => self.chosen_senders.requests[&attempt].0,
            CONNECTED => Sender { connection: (attempt >> 32) as u32, user },
            _ => Sender { connection: client as u32 | 1 << 31, user },
        }
    }
}
