//! Tests for the limit on pattern matching work.

use super::*;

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
