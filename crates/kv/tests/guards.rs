//! Trial reads, and the requests behind them.

use pontoon_kv::{Guard, Outcome, Proposal, Refusal, Reply, Seq, WriteId, WriteKind};

use crate::common::*;

const DEFERRED: Outcome = Outcome::IdRefused(Refusal::Deferred);

fn guarded(new: Guard, mut proposal: Proposal) -> Proposal {
    let Proposal::Server { guard, .. } = &mut proposal else { panic!("{proposal:?} has no guard") };
    *guard = new;
    proposal
}

/// Applies a chain of requests in one entry.
fn chain(group: &mut Group, lines: &[&str]) -> Vec<Outcome> {
    let session = group.open_server();
    let link = |(seq, line): (u64, &&str)| {
        guarded(if seq == 1 { Guard::Trial } else { Guard::Chained }, plain(session, seq, command(line)))
    };
    group.apply(&(1..).zip(lines).map(link).collect::<Vec<_>>())
}

#[test]
fn a_costly_read_defers_the_rest_of_its_chain() {
    let mut group = Group::new();
    group.execute(set("long", vec![1; 32 << 10]));
    group.execute(set("huge", vec![1; 8 << 20]));
    for costly in ["GET huge", "MGET long", "BITCOUNT huge"] {
        group.run("DEL n");
        let outcomes = chain(&mut group, &["EXISTS n long", "INCR n", costly, "INCR n", "GET n"]);
        assert_eq!(outcomes, [integer(1), integer(1), DEFERRED, DEFERRED, DEFERRED]);
        assert_eq!(group.get("n"), value("1"));
    }
}

#[test]
fn a_trial_read_returns_its_whole_reply_or_nothing() {
    let reads = [
        "HGETALL h",
        "HSCAN h 0 COUNT 5000",
        "LRANGE l 0 -1",
        "SMEMBERS s",
        "SUNION s s",
        "ZRANGE z 0 -1",
        "ZUNION 2 z s",
        "XRANGE x - +",
        "XREAD STREAMS x 0",
        "XINFO STREAM x FULL COUNT 0",
        "DUMP l",
    ];
    let mut group = Group::new();
    for number in 1..=512_u32 {
        for write in ["HSET h # v", "RPUSH l #", "SADD s #", "ZADD z 1 #", "XADD x * f #"] {
            group.run(&write.replace('#', &format!("m{number:0100}")));
        }
        if number.is_power_of_two() {
            for read in reads.into_iter().filter(|read| command(read).is_triable()) {
                let outcome = chain(&mut group, &[read]).remove(0);
                let whole = group.read(read);
                let is_right = match outcome == DEFERRED {
                    true => number > 16,
                    false => whole.bytes() < 64 << 10 && outcome == Outcome::Reply(whole),
                };
                assert!(is_right, "{read} with {number} elements");
            }
        }
    }
}

/// Otherwise the outcome would depend on the entries that a replica applies together.
#[test]
fn a_chain_ends_with_its_entry() {
    let mut group = Group::new();
    let session = group.open_server();
    let read = guarded(Guard::Trial, plain(session, 1, command("HGETALL h")));
    let write = guarded(Guard::Chained, plain(session, 2, command("INCR n")));
    let first = group.entry(&[read]);
    let second = entry_at(first.index.0 + 1, write);
    assert_eq!(group.machine.apply(&[first, second]).unwrap()[1].1, DEFERRED);
}

#[test]
fn a_deferred_read_blocks_proxied_writes_until_its_ack() {
    let (mut group, session) = Group::with_session();
    let send = |group: &mut Group, seq: u64, ack, line| {
        let id = WriteId { kind: WriteKind::Ordered { after: Seq(seq - 1) }, ..write_id(session, seq, ack) };
        let server = group.open_server();
        group.apply_one(guarded(Guard::Trial, with_id(server, 1, id, command(line))))
    };
    group.execute(set("k", vec![1; 32 << 10]));
    // The second time, these are delayed duplicates, and the read would be cheap.
    for _ in 0..2 {
        assert_eq!(send(&mut group, 1, 1, "MGET k"), DEFERRED);
        assert_eq!(send(&mut group, 2, 1, "INCR n"), id_refused(Refusal::OutsideWindow));
        group.run("DEL k");
        group.restart();
    }
    assert_eq!(group.get("n"), Reply::Nil);
    assert_eq!(send(&mut group, 3, 3, "INCR n"), integer(1));
    assert_eq!(send(&mut group, 2, 1, "INCR n"), id_refused(Refusal::Stale));
}
