//! Tests for the limits on pattern matching work and on memory.

use std::task::Waker;

use super::*;
use crate::protocol::Position;

fn subscribe(subscribers: &Arc<Subscribers>, patterns: impl Iterator<Item = String>) -> Subscription {
    let mut subscription = Subscription::new(subscribers.clone());
    patterns.for_each(|pattern| subscription.add(Topic::Pattern, &pattern.into()));
    subscription
}

#[test]
fn a_client_whose_patterns_take_too_long_is_disconnected() {
    let subscribers = Arc::<Subscribers>::default();
    let usual = subscribe(&subscribers, ["a*", "z*"].map(str::to_string).into_iter());
    let hostile = subscribe(&subscribers, (0..300).map(|number| format!("*{}{number}", "a".repeat(30))));
    let message = |channel: String| Message {
        index: Index(1),
        audience: Audience::Channel,
        channel: channel.into(),
        text: Bytes::new(),
    };
    subscribers.deliver(vec![message("a".repeat(100))]);
    assert!(!usual.mailbox.has_failed() && !hostile.mailbox.has_failed(), "usual channels are short");
    subscribers.deliver(vec![message("a".repeat(60_000))]);
    assert!(!usual.mailbox.has_failed() && hostile.mailbox.has_failed());
    assert_eq!(usual.mailbox.state.lock().deliveries.len(), 2);
}

#[test]
fn a_typical_pattern_misses_nothing_when_others_hit_the_limit() {
    let subscribers = Arc::<Subscribers>::default();
    let channel = "a".repeat(1_000);
    // Each of these patterns takes 1,000 comparisons. The typical pattern comes last, and exceeds
    // the limit.
    let count = (COMPARED_MIN + COMPARED_PER_BYTE * 1_000) / 1_000;
    let hostile = subscribe(&subscribers, (0..count).map(|number| format!("*b{number}")));
    let usual = subscribe(&subscribers, [format!("{channel}*")].into_iter());
    let message =
        Message { index: Index(1), audience: Audience::Channel, channel: channel.into(), text: Bytes::new() };
    subscribers.deliver(vec![message]);
    assert!(hostile.mailbox.has_failed() && !usual.mailbox.has_failed());
    assert_eq!(usual.mailbox.state.lock().deliveries.len(), 1);
}

fn publish(subscribers: &Subscribers, channel: &str, bytes: usize) {
    let channel = channel.to_owned().into();
    let text = vec![0; bytes].into();
    subscribers.deliver(vec![Message { index: Index(1), audience: Audience::Channel, channel, text }]);
}

#[test]
fn subscribers_share_a_message_even_while_catching_up() {
    let subscribers = Arc::<Subscribers>::default();
    subscribers.on_applied(Index(0));
    publish(&subscribers, "news", 2 << 20);
    let mut subscriptions: Vec<_> = (0..1000).map(|_| Subscription::new(subscribers.clone())).collect();
    for subscription in &mut subscriptions {
        assert!(subscription.renew(&[(Topic::Channel, "news".into())], Position::start_of(Index(1))));
    }
    publish(&subscribers, "news", 2 << 20);
    assert!(subscribers.ledger.bytes() < 5 << 20);
    assert!(subscriptions.iter().all(|own| own.take(Waker::noop(), Portion::All).unwrap().len() == 2));
}

#[test]
fn a_subscriber_can_resume_after_any_batch() {
    let subscribers = Arc::<Subscribers>::default();
    subscribers.on_applied(Index(0));
    (0..100).for_each(|number| publish(&subscribers, "news", 5000 + number));
    let names = [(Topic::Channel, "news".into()), (Topic::Pattern, "n*".into())];
    let mut position = Position::start_of(Index(1));
    let mut received = Vec::new();
    for _ in 0..100 {
        let mut subscription = Subscription::new(subscribers.clone());
        assert!(subscription.renew(&names, position));
        let (batch, reached) = subscription.take_up_to(Waker::noop(), Portion::Batch).unwrap();
        assert!(batch.len() < 20);
        received.extend(batch.iter().map(|delivery| delivery.message.text.len() - 5000));
        position = reached.unwrap();
    }
    assert_eq!(received, Vec::from_iter((0..200).map(|number| number / 2)));
}

#[test]
fn unread_messages_have_a_common_limit() {
    let subscribers = Arc::<Subscribers>::default();
    let stalled: Vec<_> =
        (0..10).map(|number| subscribe(&subscribers, [number.to_string()].into_iter())).collect();
    let reader = subscribe(&subscribers, ["*".to_owned()].into_iter());
    for number in 0..100 {
        publish(&subscribers, &(number % 10).to_string(), 1 << 20);
        assert!(subscribers.ledger.bytes() <= 48 << 20);
        assert_eq!(reader.take(Waker::noop(), Portion::Batch).unwrap().len(), 1);
    }
    assert!(stalled.iter().any(|own| !own.mailbox.has_failed()));
}

#[test]
fn a_request_waits_only_for_earlier_messages() {
    let subscribers = Arc::<Subscribers>::default();
    let own = subscribe(&subscribers, ["*".to_owned()].into_iter());
    publish(&subscribers, "news", 1 << 20);
    assert!(!own.admits_request());
    publish(&subscribers, "news", 1 << 20);
    own.take(Waker::noop(), Portion::Batch).unwrap();
    assert!(own.admits_request() && own.has_messages());
}
