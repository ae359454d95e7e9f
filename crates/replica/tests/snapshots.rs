//! Log trimming, and snapshots for lagging followers, as transcripts. See [`script`] for the
//! notation.

use pontoon_replica::{Config, Input, Request};

use crate::script::{NOTHING, Script, append_of, config};

/// The size of a write.
const BYTES: usize = 100_000;

/// A leader of three. Its log is trimmed when it has 11 writes.
fn leader() -> Script {
    let log_bytes_max = Some(106 * BYTES as u64 / 10);
    Script::leader_with(Config { log_bytes_max, ..config() }, 3)
}

/// Clients write, and these followers acknowledge all entries, until the leader trims its log.
fn write_until_trimmed(leader: &mut Script, followers: &[u64]) -> Vec<String> {
    for number in 1..200 {
        let mut outputs = leader.request(number, Request::Plain(append_of(BYTES)));
        for follower in followers {
            outputs.extend(leader.acknowledge(*follower, leader.last()));
        }
        outputs.retain(|line| line.starts_with("trim"));
        if !outputs.is_empty() {
            return outputs.iter().map(|line| format!("write {number}: {line}")).collect();
        }
    }
    panic!("the log is never trimmed")
}

#[test]
fn a_lagging_follower_delays_log_trimming() {
    assert_eq!(write_until_trimmed(&mut leader(), &[2, 3]), ["write 11: trim to 6"]);
    assert_eq!(write_until_trimmed(&mut leader(), &[2]), ["write 43: trim to 36"]);
}

/// The log no longer has the entries that n3 needs next.
fn leader_without_entries_for_n3() -> Script {
    let mut leader = leader();
    write_until_trimmed(&mut leader, &[2]);
    assert_eq!(leader.pass(2), ["+1 pin a view for n3"]);
    leader
}

#[test]
fn a_follower_that_needs_trimmed_entries_gets_a_snapshot() {
    let mut leader = leader_without_entries_for_n3();
    let pinned = leader.view_pinned(3);
    assert_eq!(leader.step(pinned), ["n3 < snapshot 43"]);
}

/// Found by the simulator: the announcement was sent as an ordinary message, without the contents.
#[test]
fn a_deposed_leader_sends_a_snapshot_with_its_contents() {
    let mut leader = leader_without_entries_for_n3();
    let (pinned, term) = (leader.view_pinned(3), leader.term());
    leader.replica.step(pinned);
    let outputs = leader.heartbeat(2, term + 1);
    assert!(outputs.contains(&"n3 < snapshot 43".to_string()), "{outputs:?}");
    assert_eq!(leader.step(Input::Tick), NOTHING);
}
