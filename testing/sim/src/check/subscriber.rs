//! Confirmations: a subscriber's changes are confirmed in order and with the right counts, and its
//! messages come only between the confirmations that begin and end their subscription.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use pontoon_kv::Topic;
use pontoon_resp::Reply;
use pontoon_swarm::Rng;

use super::{MessageOrder, Violation, ensure, message_order::Moment};

const PROPERTY: &str = "confirmations and messages agree with the subscriptions";

/// The confirmed subscriptions of one connection, each with its number in a [`MessageOrder`].
#[derive(Debug, Default)]
pub(crate) struct Subscriber(BTreeMap<(Topic, Bytes), usize>);

/// A request that begins or ends subscriptions.
#[derive(Debug)]
pub(crate) struct Change {
    subscribes: bool,
    topic: Topic,
    /// The names that haven't been confirmed yet. `None` stands for all of the topic's names.
    names: Option<VecDeque<Bytes>>,
    requested: Moment,
}

impl Change {
    pub(crate) fn subscribe(channel: &'static str, order: &MessageOrder) -> Change {
        let names = Some([channel.into()].into());
        Change { subscribes: true, topic: Topic::Channel, names, requested: order.now() }
    }

    /// Draws a change of the subscriptions to `ticks`, to patterns for it, and to quiet names.
    pub(crate) fn draw(rng: &mut Rng, order: &MessageOrder) -> Change {
        let (topic, choices) = match rng.chance(0.4) {
            true => (Topic::Pattern, ["tick?", "t*", "quiet*"]),
            false => (Topic::Channel, ["ticks", "ticks", "quiet"]),
        };
        let subscribes = rng.chance(0.6);
        let count = rng.within((subscribes.into(), 2));
        let names = (count > 0).then(|| (0..count).map(|_| Bytes::from(*rng.pick(&choices))).collect());
        Change { subscribes, topic, names, requested: order.now() }
    }

    /// The request, with spaces between its words.
    pub(crate) fn text(&self) -> String {
        let names = self.names.iter().flatten().map(|name| format!(" {}", name.escape_ascii()));
        self.kind().to_uppercase() + &names.collect::<String>()
    }

    fn kind(&self) -> String {
        let prefix = if self.topic == Topic::Pattern { "p" } else { "" };
        format!("{prefix}{}subscribe", if self.subscribes { "" } else { "un" })
    }
}

impl Subscriber {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the subscription's number and the text, if the parts are those of a message.
    pub(crate) fn message(&self, parts: &[Reply]) -> Result<Option<(usize, Bytes)>, Violation> {
        let [Reply::Bytes(kind), Reply::Bytes(name), .., Reply::Bytes(text)] = parts else { return Ok(None) };
        let topic = match &kind[..] {
            b"message" => Topic::Channel,
            b"pmessage" => Topic::Pattern,
            _ => return Ok(None),
        };
        let unwanted = || Violation::new(PROPERTY, format!("{parts:?} comes for {:?}", self.0));
        Ok(Some((*self.0.get(&(topic, name.clone())).ok_or_else(unwanted)?, text.clone())))
    }

    /// Checks the next confirmation of a change. Returns the change if it needs more of them.
    pub(crate) fn on_confirmation(
        &mut self,
        mut change: Change,
        parts: &[Reply],
        order: &mut MessageOrder,
    ) -> Result<Option<Change>, Violation> {
        let (kind, topic) = (change.kind(), change.topic);
        let all = || self.0.keys().filter(|(of, _)| *of == topic).map(|(_, name)| name.clone()).collect();
        let names = change.names.get_or_insert_with(all);
        let name = names.pop_front();
        let is_complete = names.is_empty();
        match name.clone() {
            Some(name) if change.subscribes => {
                self.0.entry((topic, name)).or_insert_with(|| order.on_subscribed(change.requested));
            }
            Some(name) => _ = self.0.remove(&(topic, name)),
            None => {}
        }
        let count = Reply::Integer(self.0.len() as i64);
        let expected = [Reply::Bytes(kind.into()), name.map_or(Reply::Nil, Reply::Bytes), count];
        ensure!(parts == expected, PROPERTY, "{parts:?} comes instead of {expected:?}");
        Ok((!is_complete).then_some(change))
    }
}
