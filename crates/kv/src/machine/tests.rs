//! Tests that need the private fields of [`Machine`].

use super::*;
use crate::{
    Addresses, CallId, Change, ConfState, DirectoryId, Guard, Index, MemStore, NodeId, Proposal, Proposals,
    Term, WriteId, WriteKind, exec::acl::UserChange,
};

#[test]
fn a_restart_loads_the_fields_that_were_in_memory() {
    let limits = Limits {
        sessions_max: 8,
        session_window: 4,
        session_ttl_ms: 1_000,
        chunks_freed_max: 1,
        ..Limits::default()
    };
    let mut machine = Machine::open(MemStore::new(), Applied::at_newest_level()).unwrap();
    let mut state = 1_u64;
    let mut below = |bound: u64| {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (state >> 33) % bound
    };
    let mut opened = Vec::new();
    let mut seen_max = 0;
    for index in 1..=2000 {
        let call = CallId { node: NodeId(1), nonce: index };
        let session = opened.get(below(opened.len() as u64 + 1) as usize).copied().unwrap_or(SessionId(1));
        let seq = Seq(below(12));
        let ack = Seq(below(8));
        let value = vec![b'v'; 1 << below(16)];
        let words = ["SET".into(), "k".into(), value.into(), "GET".into()];
        let command = Command::parse(Database::default(), &words).unwrap();
        let kind = [SessionKind::Client(Default::default()), SessionKind::Server][below(2) as usize];
        let node = NodeId(1 + below(8));
        let at = Addresses::default();
        let change = match below(4) {
            0 => Change::Join {
                directory: DirectoryId(below(20).into()),
                addresses: at.clone(),
                levels: Levels::default(),
                purpose: crate::MemberPurpose::Voter,
            },
            1 => Change::Remove { node },
            2 => Change::Users { author: None, change: user_change(&mut below) },
            _ => Change::Set { settings: limits.settings() },
        };
        let proposal = match below(16) {
            0 | 1 => Proposal::Open { call, kind, random: index },
            2 => Proposal::KeepAlive { call, kind, session },
            3 => Proposal::Close { call, kind, session },
            4 | 5 => Proposal::Server {
                session,
                seq,
                ack,
                attempt: 1,
                guard: Guard::None,
                step_limit: None,
                write_id: None,
                command,
            },
            6 => Proposal::Admin { call, change },
            _ => {
                let write_id = Some(WriteId {
                    session,
                    seq,
                    ack,
                    kind: WriteKind::Unordered,
                    sender: Default::default(),
                });
                let session = opened.last().copied().unwrap_or(session);
                let seq = Seq(index);
                Proposal::Server {
                    session,
                    seq,
                    ack: seq,
                    attempt: 1,
                    guard: Guard::None,
                    step_limit: None,
                    write_id,
                    command,
                }
            }
        };
        let clock = ClusterTime(index * 50);
        let data = match index % 50 {
            0 => ConfState::of_voters([node]).to_payload(),
            _ => Proposals::encode(&[proposal]),
        };
        let outcomes = machine.apply(&[Entry { index: Index(index), term: Term(1), clock, data }]).unwrap();
        if let [(_, Outcome::Opened(session))] = outcomes[..] {
            opened.push(session);
        }
        if opened.len() > 8 {
            opened.remove(0);
        }
        let reopened = Machine::open(machine.store().clone(), Applied::at_newest_level()).unwrap();
        assert_eq!(machine.applied, reopened.applied, "after entry {index}");
        assert_eq!(machine.members, reopened.members, "after entry {index}");
        assert_eq!(machine.users, reopened.users, "after entry {index}");
        assert_eq!(machine.sessions, reopened.sessions, "after entry {index}");
        assert_eq!(machine.databases, reopened.databases, "after entry {index}");
        assert_eq!(machine.reaper, reopened.reaper, "after entry {index}");
        seen_max = seen_max.max(machine.sessions());
    }
    assert!(seen_max >= 4, "at most {seen_max} sessions were open at once");
}

fn user_change(below: &mut dyn FnMut(u64) -> u64) -> UserChange {
    const RULES: [&str; 10] =
        ["on", "off", ">secret", "nopass", "+@all", "-get", "%R~a*", "&news", "(+set ~b)", "reset"];
    let name = ["default", "alice", "bob"][below(3) as usize].into();
    let rules = (0..below(7)).map(|_| RULES[below(RULES.len() as u64) as usize].into()).collect();
    match below(12) {
        0 => UserChange::Delete { names: vec![name] },
        1 => UserChange::Create { name, rules },
        _ => UserChange::Set { name, rules },
    }
}
