//! Planted bugs ([`crate::mutants`]) in the simulated server, outside the replica. In a run without
//! one, nothing here has an effect.

use bytes::Bytes;
use pontoon_kv::{
    Guard, MemStore, Reader, Reply, Store, layout,
    mutants::{Mutant, planted},
};
use pontoon_replica::{Answer, Input, Message, MessageKind, NotExecuted, Output, Request, Role, Ticket};

use super::{ProcessEvent, World, clients::Waiting, corruption::Corrupt, intruder::INTRUDER};
use crate::{cluster::Server, command::parse, time::MS};

/// First byte of a session record's key (`docs/internals/formats.md`).
const SESSION: u8 = 1;

type View = <Corrupt<MemStore> as Store>::View;

impl World {
    /// Handles a request incorrectly if a planted bug says so. Returns whether the request was
    /// handled.
    pub(super) fn mishandle(
        &mut self,
        server: Server,
        ticket: Ticket,
        waiting: Waiting,
        request: &Request,
    ) -> bool {
        if planted(Mutant::WaiterEnteredLate) {
            self.schedule_in_process(server, 2 * MS, ProcessEvent::Register(ticket, waiting));
            self.input(server, Input::Request(ticket, Default::default(), request.clone()));
            return true;
        }
        let process = self.nodes[server].process();
        if planted(Mutant::WriteOvertakesDeferredRead)
            && let Request::Guarded(_, command) = request
        {
            process.tickets.insert(ticket, waiting);
            self.input(
                server,
                Input::Request(ticket, Default::default(), Request::Guarded(Guard::Trial, command.clone())),
            );
            return true;
        }
        let leads = process.replica.status().role == Role::Leader;
        let (Request::Plain(command) | Request::WithId(_, command)) = request else { return false };
        if planted(Mutant::LeaderReadsOwnState) && leads && command.is_read() {
            process.tickets.insert(ticket, waiting);
            process.replica.step(Input::ReadsBegun(vec![(ticket, u64::MAX)]));
            self.schedule_in_process(server, 0, ProcessEvent::Read(vec![(ticket, command.clone())]));
            return true;
        }
        if planted(Mutant::MovesInTwoEntries)
            && command.name() == "lmove"
            && matches!(request, Request::Plain(_))
        {
            let [source, destination, ..] = command.args() else { unreachable!("it was parsed") };
            process.tickets.insert(ticket, waiting);
            process.moves.insert(ticket, destination.clone());
            let pop = Request::Plain(parse(&["LPOP".into(), source.clone()]));
            self.input(server, Input::Request(ticket, Default::default(), pop));
            return true;
        }
        false
    }

    pub(super) fn alter_message(&mut self, from: Server, message: &Message) -> Message {
        let mut message = message.clone();
        if planted(Mutant::HeartbeatCommitsAll) && message.kind == MessageKind::Heartbeat {
            message.commit = self.nodes[from].running().replica.status().commit;
        }
        message
    }

    pub(super) fn alter_output(&mut self, server: Server, mut output: Output) -> Output {
        match &mut output {
            Output::Persist(persist) if planted(Mutant::NeverTrims) => persist.trim_to = None,
            Output::Persist(persist)
                if planted(Mutant::VoteBeforeDisk)
                    && persist.hard_state.is_some()
                    && persist.entries.is_empty()
                    || planted(Mutant::AppendBeforeDisk) && !persist.entries.is_empty() =>
            {
                self.input(server, Input::Persisted(persist.number));
            }
            Output::Apply(entries) if planted(Mutant::ReadBeforeApplied) => {
                let index = entries.last().expect("a batch has entries").index;
                self.input(
                    server,
                    Input::Applied {
                        index,
                        outcomes: Vec::new(),
                        next_work: None,
                        has_overdue_keys: false,
                        slow_steps: 0,
                    },
                );
            }
            Output::InstallSnapshot(meta) if planted(Mutant::LogResetBeforeInstall) => {
                self.nodes[server].disk.log.reset((meta.index, meta.term));
            }
            _ => {}
        }
        output
    }

    pub(super) fn alter_answers(
        &mut self,
        server: Server,
        mut answers: Vec<(Ticket, Answer)>,
    ) -> Vec<(Ticket, Answer)> {
        for (ticket, answer) in &answers {
            if let Some(destination) = self.nodes[server].process().moves.remove(ticket)
                && let Answer::Reply(Reply::Bytes(element)) = answer
            {
                let push = parse(&["RPUSH".into(), destination, element.clone()]);
                self.on_request(server, INTRUDER, 0, Request::Plain(push), true);
            }
        }
        let process = self.nodes[server].process();
        if planted(Mutant::WaiterEnteredLate) {
            answers.retain(|(ticket, _)| process.tickets.contains_key(ticket));
        }
        let is_gone = |(ticket, _): &(Ticket, Answer)| process.tickets.get(ticket).is_some_and(|at| at.late);
        if planted(Mutant::ApplyWaitsForClient) && answers.iter().any(is_gone) {
            process.is_applying = true;
        }
        if planted(Mutant::RepliesCrossed) && answers.len() > 1 {
            let tickets: Vec<Ticket> = answers.iter().map(|(ticket, _)| *ticket).collect();
            let crossed = tickets.iter().cycle().skip(1);
            answers.iter_mut().zip(crossed).for_each(|(answer, ticket)| answer.0 = *ticket);
        }
        if planted(Mutant::UnknownIsNotExecuted) {
            for (_, answer) in &mut answers {
                if matches!(answer, Answer::Unknown(_)) {
                    *answer = Answer::NotExecuted(NotExecuted::NoMajority);
                }
            }
        }
        answers
    }

    pub(super) fn alter_flush(&mut self, server: Server, state: Corrupt<MemStore>) -> Corrupt<MemStore> {
        let node = &mut self.nodes[server];
        let durable = &mut node.disk.state;
        let planted = planted(Mutant::SessionsDurableFirst) && durable.index().0 > 0;
        if !planted || node.rng.chance(0.5) {
            return state;
        }
        // If the server crashes before the next flush, it restarts with new sessions and old data.
        for (key, record) in sessions(&state.pairs) {
            durable.tamper(key, Some(record));
        }
        Corrupt { pairs: durable.clone(), ..state }
    }

    pub(super) fn alter_view(&mut self, server: Server, view: View) -> View {
        if planted(Mutant::SessionsNotInSnapshot) {
            let mut state = self.state(server).clone();
            for (key, _) in sessions(&state) {
                state.tamper(key, None);
            }
            return Corrupt { pairs: state.view(), key: None };
        }
        let node = &self.nodes[server];
        if planted(Mutant::SnapshotLabelledLater) && node.disk.state.index().0 > 0 {
            let mut state = node.disk.state.clone();
            let label = view.get(layout::APPLIED_KEY).expect("a view in memory is readable");
            state.tamper(Bytes::from_static(layout::APPLIED_KEY), label);
            return Corrupt { pairs: state.view(), key: None };
        }
        view
    }

    /// Installs a snapshot that is older than the state, if that bug is planted. Returns whether
    /// the snapshot was installed.
    pub(super) fn install_older(&mut self, server: Server, message: &Message) -> bool {
        let meta = message.snapshot.as_ref().expect("the message announces a snapshot");
        if !planted(Mutant::OlderSnapshotInstalled) || meta.index >= self.state(server).index() {
            return false;
        }
        let process = self.nodes[server].process();
        let pairs = process.take_staged(meta).expect("the snapshot has just arrived");
        process.machine.replace(Corrupt { pairs, key: None }).expect("a snapshot was checked on arrival");
        true
    }
}

fn sessions(state: &MemStore) -> Vec<(Bytes, Bytes)> {
    let mut pairs = Vec::new();
    let collect = &mut |key: Bytes, record| {
        if key.first() == Some(&SESSION) {
            pairs.push((key, record));
        }
        true
    };
    state.scan(&[], &[], collect).expect("a store in memory is readable");
    pairs
}
