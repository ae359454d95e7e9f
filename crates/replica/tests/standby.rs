//! A leader of three voters with a standby, n4. See [`script`](crate::script) for the notation.

use pontoon_kv::{
    Addresses, Applied, CallId, Change, DirectoryId, Entry, Index, Levels, Machine, MemStore, MemberPurpose,
    NodeId, Proposal, Proposals, Term,
};
use pontoon_replica::{Config, Input, Request};

use crate::script::{Script, append_of, config};

const SECOND: u64 = 40;
const LOG_BYTES_MAX: u64 = 10_000;

/// Returns a leader whose standby has caught up, but will get no further entries.
fn leader() -> Script {
    let change = Change::Join {
        directory: DirectoryId(4),
        addresses: Addresses { peer: "far:8001".into(), client: "far:7001".into() },
        levels: Levels::KNOWN,
        purpose: MemberPurpose::Standby,
    };
    let data = Proposals::encode(&[Proposal::Admin { call: CallId { node: NodeId(2), nonce: 1 }, change }]);
    let applied = Applied { level: Levels::KNOWN.highest, ..Applied::initial((1..=3).map(NodeId)) };
    let mut machine = Machine::open(MemStore::new(), applied).unwrap();
    machine.apply(&[Entry { index: Index(2), term: Term(1), data, ..Entry::default() }]).unwrap();
    let mut leader = Script::leader_with(Config { log_bytes_max: Some(LOG_BYTES_MAX), ..config() }, 3);
    leader.step(Input::Members(machine.members().clone()));
    leader.pass(3 * SECOND);
    assert_eq!(leader.replica.health().unwrap().standbys[0].lag_ms, Some(0));
    leader.network.cuts = vec![(1, 4)];
    leader
}

/// Writes once per tick until the leader outputs this line. Returns the log's peak size.
fn write_until(leader: &mut Script, wanted: &str) -> u64 {
    let mut peak_bytes = 0;
    for ticket in 1..500 {
        let lines = [leader.request(ticket, Request::Plain(append_of(1_000))), leader.pass(1)].concat();
        peak_bytes = peak_bytes.max(leader.replica.status().log_bytes);
        if lines.iter().any(|line| line.ends_with(wanted)) {
            return peak_bytes;
        }
    }
    panic!("the leader never outputs {wanted:?}")
}

#[test]
fn a_lagging_standby_reports_lag_but_no_fault() {
    let mut leader = leader();
    leader.client(1, "INCR n");
    leader.pass(5 * SECOND + 4);
    let health = leader.replica.health().unwrap();
    assert_eq!(health.standbys[0].lag_ms.map(|ms| ms / 1_000), Some(5));
    assert!(health.members.iter().all(|member| member.fault.is_none()), "{health:?}");
    assert_eq!((health.members.len(), health.failures_survived, health.broken_links), (3, 1, vec![]));
}

/// Failing back relies on a lag of zero.
#[test]
fn a_standby_lags_while_it_lacks_an_entry_that_a_follower_may_have_committed() {
    let mut leader = leader();
    leader.other_disks_hang = true;
    assert!(leader.forward(2).iter().any(|line| line.contains("synced")));
    leader.pass(5);
    assert_eq!(leader.replica.health().unwrap().standbys[0].lag_ms, Some(100));
}

#[test]
fn a_slow_snapshot_for_a_standby_is_canceled() {
    let mut leader = leader();
    write_until(&mut leader, "pin a view for n4");
    for pause in [SECOND, 2 * SECOND, 4 * SECOND] {
        let pinned = leader.view_pinned(4);
        leader.step(pinned);
        let peak_bytes = write_until(&mut leader, "cancel the snapshot for n4");
        assert!((15 * LOG_BYTES_MAX..=16 * LOG_BYTES_MAX).contains(&peak_bytes), "{peak_bytes}");
        let pins =
            [pause - 1, 6].map(|ticks| leader.pass(ticks).iter().any(|line| line.contains("pin a view")));
        assert_eq!(pins, [false, true], "the pause should last {pause} ticks");
    }
}
