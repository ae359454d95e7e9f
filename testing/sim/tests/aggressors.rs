//! Clients whose writes keep exceeding the step budget, crossed with bystanders that use the same
//! script and key. Steps take time, and each seed draws the thresholds.

use std::{collections::VecDeque, time::Duration};

use pontoon_kv::{Limits, Principal, Reply};
use pontoon_lua::sha1_hex;
use pontoon_proxy::Settings;
use pontoon_replica::{Answer, Sender};
use pontoon_resp::ErrorCode;
use pontoon_sim::{
    cluster::{Cluster, Server, await_leader, reply},
    settle::settle,
    time::{MS, SECOND},
    trace::Trace,
    world::{FaultKind, FaultPlan, Setup, World},
};
use pontoon_swarm::{Rng, seeds, short_or_long};

/// Counts a call of the client `ARGV[1]`, and then runs `ARGV[2]` scans, which take many steps but
/// little real time. The simulator splits commands at spaces, so this has tabs.
const SCRIPT: &str = "local\tn=redis.call('HINCRBY',KEYS[1],ARGV[1],1)\t\
    for\ti=1,ARGV[2]\tdo\tredis.call('KEYS','none*')\tend\treturn\tn";

const SAME_USER: Principal = Principal(0);
const OTHER_USER: Principal = Principal(1);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Cost {
    Cheap,
    /// Just under 1/16 of the budget.
    Medium,
    /// An eighth of the budget.
    Long,
    Excessive,
}

#[derive(Debug, Clone, Copy)]
enum Route {
    Direct(Server, Sender),
    Proxy(usize),
}

/// A connection that repeats a cycle of calls.
#[derive(Debug)]
struct Client {
    route: Route,
    cycle: VecDeque<Cost>,
    pause_us: u64,
    pipeline: usize,
    /// Whether a direct client uses a new connection for each call.
    reconnects: bool,
    next_at: u64,
    /// The number, cost and start of each unanswered call.
    pending: VecDeque<(u64, Cost, u64)>,
    /// The client's counter in its latest reply, and the unknown outcomes so far.
    counter: i64,
    unknown: i64,
    /// Results of the calls that fit the budget, since the last [`Run::measure`] began.
    passed: u64,
    errors: Vec<String>,
    latency_us_max: u64,
}

struct Run {
    world: World,
    setup: Setup,
    rng: Rng,
    clients: Vec<Client>,
    call_steps: u64,
    scan_steps: u64,
    useful_steps: u64,
}

impl Run {
    fn new(seed: u64) -> Run {
        Run::with(seed, None, Settings::REQUEST_TIMEOUT)
    }

    #[expect(clippy::print_stdout, reason = "a failure shows its seed")]
    fn with(seed: u64, budget: Option<u32>, proxy_timeout: Duration) -> Run {
        let mut rng = Rng::new(seed);
        let mut setup = Setup {
            step_ns: rng.within((500, 1_000)),
            scheduling_us_max: MS,
            steady_proxy_links: true,
            ..Setup::new(seed, *rng.pick(&[1, 3, 3]))
        };
        let steps = budget.unwrap_or(rng.within((1 << 17, 1 << 18)) as u32);
        setup.config.limits.write_steps_max = steps;
        setup.config.cooldown_factor = rng.within((32, 48));
        println!("seed {seed}: {} servers, {steps} steps of {} ns", setup.servers, setup.step_ns);
        let mut world = World::new(setup.clone(), Trace::Off);
        let addresses = world.servers().map(|server| world.address_of(server)).collect();
        world.add_proxy(addresses, Some(proxy_timeout));
        await_leader(&mut world).unwrap();
        world.run_for(8 * SECOND).unwrap();
        let [_, call_steps, with_scan] =
            [format!("SCRIPT LOAD {SCRIPT}"), call(usize::MAX, 0), call(usize::MAX, 1)].map(|command| {
                let (before, op) = (world.steps(0), world.ask(0, &command));
                reply(&mut world, op).unwrap();
                world.steps(0) - before
            });
        let scan_steps = with_scan - call_steps;
        Run { world, setup, rng, clients: Vec::new(), call_steps, scan_steps, useful_steps: 0 }
    }

    fn budget(&self) -> u64 {
        self.setup.config.limits.write_steps_max.into()
    }

    /// The documented time between the full attempts of a server's only failing connection.
    fn rest_us(&self) -> u64 {
        self.budget() * self.setup.config.cooldown_factor * self.setup.servers as u64
    }

    fn scans(&self, cost: Cost) -> u64 {
        let steps = match cost {
            Cost::Cheap => 0,
            Cost::Medium => self.budget() / 17,
            Cost::Long => self.budget() / 8,
            Cost::Excessive => 2 * self.budget(),
        };
        steps / self.scan_steps
    }

    /// Draws a server, or `None` for the proxy.
    fn draw_target(&mut self) -> Option<Server> {
        self.rng.index(self.setup.servers + 1).checked_sub(1)
    }

    fn add(&mut self, target: Option<Server>, user: Principal, cycle: &[Cost], pause_us: u64) -> usize {
        let id = self.clients.len();
        self.clients.push(Client {
            route: match target {
                Some(server) => Route::Direct(server, Sender { connection: 1 << 30 | id as u32, user }),
                None => Route::Proxy(self.world.add_manual_client()),
            },
            cycle: cycle.iter().copied().collect(),
            pause_us,
            pipeline: 1,
            reconnects: false,
            next_at: 0,
            pending: VecDeque::new(),
            counter: 0,
            unknown: 0,
            passed: 0,
            errors: Vec::new(),
            latency_us_max: 0,
        });
        id
    }

    /// Adds stuck pollers, either all in one place or spread out. Some make cheap calls in between.
    fn add_pollers(&mut self, count: usize) {
        let (common, are_spread) = (self.draw_target(), self.rng.chance(0.5));
        for _ in 0..count {
            let target = if are_spread { self.draw_target() } else { common };
            let cycle = &[Cost::Excessive, Cost::Cheap][..1 + self.rng.index(2)];
            let pause_us = *self.rng.pick(&[0, 0, 100 * MS]);
            self.add(target, SAME_USER, cycle, pause_us);
        }
    }

    /// Exceeds the budget twice on server 0, with another script than that of the clients.
    fn make_mistakes(&mut self) {
        let command = format!("EVAL {SCRIPT}\t--other 1 queue 0 {}", self.scans(Cost::Excessive));
        for connection in [1 << 29, 1 << 28] {
            self.world.send_as(0, Sender { connection, user: SAME_USER }, &command);
            self.run_for(SECOND + 3 * self.budget());
        }
    }

    /// Adds every kind of bystander that must never be throttled, to each server and the proxy.
    fn add_bystanders(&mut self) {
        for target in self.world.servers().map(Some).chain([None]) {
            self.add(target, SAME_USER, &[Cost::Cheap, Cost::Medium], 500 * MS);
            let pipelined = self.add(target, SAME_USER, &[Cost::Cheap], SECOND);
            self.clients[pipelined].pipeline = 4;
            if target.is_some() {
                self.add(target, OTHER_USER, &[Cost::Long], 3 * SECOND);
            }
        }
    }

    /// Runs all clients, and returns the percentage of the time that went to failed writes.
    fn measure(&mut self, time_us: u64) -> u64 {
        for client in &mut self.clients {
            client.passed = 0;
            client.errors.clear();
            client.latency_us_max = 0;
        }
        let wasted = |run: &Run| run.world.steps(0).saturating_sub(run.useful_steps);
        let before = wasted(self);
        self.run_for(time_us);
        wasted(self).saturating_sub(before) * self.setup.step_ns / 10 / time_us
    }

    fn run_for(&mut self, time_us: u64) {
        let end = self.world.now() + time_us;
        while self.world.now() < end {
            self.world.run_for(5 * MS).unwrap();
            for id in 0..self.clients.len() {
                while self.receive(id).is_some() {}
                self.send(id);
            }
        }
    }

    fn send(&mut self, id: usize) {
        let (client, now) = (&self.clients[id], self.world.now());
        if !client.pending.is_empty() || now < client.next_at {
            return;
        }
        for _ in 0..client.pipeline {
            let cost = self.clients[id].cycle[0];
            let command = call(id, self.scans(cost));
            let number = match self.clients[id].route {
                Route::Direct(server, sender) => self.world.send_as(server, sender, &command),
                Route::Proxy(client) => {
                    self.world.send_request_of(client, &command);
                    0
                }
            };
            self.clients[id].cycle.rotate_left(1);
            self.clients[id].pending.push_back((number, cost, now));
        }
    }

    /// Takes an answer, and checks that exactly the acknowledged calls were executed, in order.
    fn receive(&mut self, id: usize) -> Option<()> {
        let &(number, cost, start) = self.clients[id].pending.front()?;
        let steps = self.call_steps + self.scans(cost) * self.scan_steps;
        let (client, now) = (&mut self.clients[id], self.world.now());
        let answer = match client.route {
            Route::Direct(..) => self.world.take_answer(number)?,
            Route::Proxy(client) => Answer::Reply(self.world.take_reply_of(client)?),
        };
        client.pending.pop_front();
        if client.reconnects
            && let Route::Direct(_, sender) = &mut client.route
        {
            sender.connection += 1_000;
        }
        client.next_at = now + client.pause_us;
        let has_code =
            |code: ErrorCode| matches!(&answer, Answer::Reply(Reply::Error(text)) if code.begins(text));
        if let Answer::Reply(Reply::Integer(counter)) = answer {
            let unseen = counter - client.counter - 1;
            assert!(
                cost != Cost::Excessive && (0..=client.unknown).contains(&unseen),
                "{counter}: {client:?}"
            );
            client.counter = counter;
            client.unknown -= unseen;
            client.passed += 1;
            client.latency_us_max = client.latency_us_max.max(now - start);
            self.useful_steps += steps;
        } else if cost != Cost::Excessive {
            let may_be_throttled = cost == Cost::Long
                && !matches!(client.route, Route::Direct(_, sender) if sender.user == OTHER_USER);
            assert!(may_be_throttled || !has_code(ErrorCode::Throttled), "{cost:?} is throttled: {client:?}");
            client.unknown += i64::from(matches!(answer, Answer::Unknown(_)) || has_code(ErrorCode::Unknown));
            client.errors.push(format!("{answer:?}"));
        }
        Some(())
    }

    /// Checks that every call within the budget has passed, behind at most one attempt per server
    /// and the ordinary load.
    #[track_caller]
    fn assert_served(&self) {
        let limit_us = SECOND + self.budget() * self.setup.servers as u64;
        for client in self.clients.iter().filter(|client| client.cycle != [Cost::Excessive]) {
            let is_served =
                client.passed > 0 && client.errors.is_empty() && client.latency_us_max <= limit_us;
            assert!(is_served, "{client:?}");
        }
    }
}

fn call(client: usize, scans: u64) -> String {
    format!("EVALSHA {} 1 queue {client} {scans}", sha1_hex(SCRIPT.as_bytes()))
}

#[test]
fn stuck_pollers_leave_80_percent_of_the_time_to_others() {
    for (seed, pollers) in seeds(3).flat_map(|seed| [(seed, 4), (seed, 100)]) {
        let mut run = Run::new(seed);
        run.add_pollers(pollers);
        run.add_bystanders();
        // Each server allows a few full attempts, and each connection two reduced ones.
        run.run_for(5 * SECOND + run.budget() * (12 + pollers as u64 / 4));
        let percent = run.measure(10 * SECOND + run.rest_us());
        assert!((1..20).contains(&percent), "{pollers} pollers take {percent}% of the time");
        run.assert_served();
        // Once the backlog is gone, the very next poll works.
        run.clients[..pollers].iter_mut().for_each(|poller| poller.cycle = [Cost::Cheap].into());
        run.clients[..pollers].iter_mut().for_each(|poller| poller.pause_us = SECOND);
        run.measure(5 * SECOND);
        run.assert_served();
    }
}

/// Dramatiq sends everything through one script and key, and a few calls also clean up.
#[test]
fn a_failing_cleanup_does_not_affect_the_other_calls() {
    for seed in seeds(3) {
        let mut run = Run::new(seed);
        let mut cycle = vec![Cost::Cheap; run.rng.within((20, 100)) as usize];
        cycle.push(Cost::Excessive);
        let target = run.draw_target();
        let producer = run.add(target, SAME_USER, &cycle, 0);
        run.add_bystanders();
        run.measure(15 * SECOND);
        run.assert_served();
        assert!(run.clients[producer].passed > 5 * cycle.len() as u64, "{:?}", run.clients[producer]);
    }
}

#[test]
fn a_long_write_that_is_retried_gets_a_full_attempt() {
    for seed in seeds(3) {
        let mut run = Run::new(seed);
        let (target, pollers) = (run.draw_target(), run.rng.within((1, 3)));
        for _ in 0..pollers {
            run.add(target, SAME_USER, &[Cost::Excessive], 0);
        }
        run.run_for(4 * run.budget());
        let writer = run.add(target, SAME_USER, &[Cost::Long], 200 * MS);
        let end = run.world.now() + (pollers + 1) * run.rest_us() * 17 / 16 + 8 * SECOND;
        while run.clients[writer].passed == 0 {
            assert!(run.world.now() < end, "no full attempt next to {pollers} pollers");
            run.run_for(SECOND);
        }
        assert!(!run.clients[writer].errors.is_empty(), "the write was never throttled");
    }
}

#[test]
fn retrying_valid_writes_does_not_prolong_the_throttling() {
    for seed in seeds(3) {
        let mut run = Run::new(seed);
        run.make_mistakes();
        for _ in 0..8 {
            run.add(Some(0), SAME_USER, &[Cost::Long], 500 * MS);
        }
        run.run_for(run.rest_us() + 2 * SECOND);
        assert!(run.clients.iter().all(|client| !client.errors.is_empty()), "a write was never throttled");
        run.measure(3 * SECOND);
        run.assert_served();
    }
}

#[test]
fn valid_long_writes_never_get_shorter_ones_throttled() {
    for seed in seeds(1) {
        let mut run = Run::with(seed, Some(Limits::DEFAULT.write_steps_max), Settings::REQUEST_TIMEOUT);
        run.make_mistakes();
        let writer = run.add(Some(0), SAME_USER, &[Cost::Long], 100 * MS);
        run.clients[writer].reconnects = true;
        run.add(Some(0), SAME_USER, &[Cost::Medium], SECOND);
        run.run_for(45 * SECOND);
        let writer = &run.clients[writer];
        assert!(writer.errors.len() > 16 && writer.passed > 0, "{writer:?}");
    }
}

#[test]
fn throttling_keeps_writes_exactly_once_during_faults() {
    for seed in seeds(3) {
        let mut run = Run::new(seed);
        run.add_pollers(4);
        run.add_bystanders();
        // Copies of this client's writes can have different limits, and thus different outcomes.
        run.add(None, SAME_USER, &[Cost::Long, Cost::Cheap], 100 * MS);
        let kinds = vec![FaultKind::Crash, FaultKind::Stop, FaultKind::Partition, FaultKind::Transfer];
        run.world.inject(FaultPlan { kinds, every_us: (SECOND, 4 * SECOND), lasting_us: (10 * MS, SECOND) });
        run.run_for(15 * SECOND);
        settle(&mut run.world).unwrap();
        run.run_for(5 * SECOND);
    }
}

#[test]
fn delayed_errors_do_not_make_an_impatient_proxy_fail_over() {
    for seed in seeds(3) {
        let mut run = Run::with(seed, None, Duration::from_secs(1));
        for _ in 0..4 {
            run.add(None, SAME_USER, &[Cost::Excessive], 0);
        }
        run.run_for(5 * SECOND + 12 * run.budget());
        // The proxy prefers the leader, but load can postpone that move.
        let failovers = |world: &mut World| {
            world.counts().get("failovers of the proxy") - world.failovers_of_proxy("follower")
        };
        let before = failovers(&mut run.world);
        assert!(run.measure(20 * SECOND) < 20);
        assert_eq!(failovers(&mut run.world), before);
    }
}

/// With the default budget, 100 reduced attempts outlast every timeout, so clients reconnect.
fn check_many_pollers(target: Option<Server>) {
    for seed in seeds(2) {
        let mut run = Run::with(seed, Some(Limits::DEFAULT.write_steps_max), Settings::REQUEST_TIMEOUT);
        for _ in 0..100 {
            let poller = run.add(target, SAME_USER, &[Cost::Excessive], 0);
            run.clients[poller].reconnects = true;
        }
        run.add(target, SAME_USER, &[Cost::Cheap], 200 * MS);
        run.add(Some(0), OTHER_USER, &[Cost::Medium], 10 * SECOND);
        run.run_for(60 * SECOND);
        let percent = run.measure(short_or_long(30, 60) * SECOND);
        assert!((1..20).contains(&percent), "the pollers take {percent}% of the time");
        run.assert_served();
        // The same user's other medium writes pass.
        let op = run.world.ask(0, "SCRIPT FLUSH");
        assert_eq!(reply(&mut run.world, op), Ok(Reply::Ok));
    }
}

#[test]
fn many_pollers_cannot_escape_by_reconnecting() {
    check_many_pollers(Some(0));
}

#[test]
fn many_pollers_cannot_escape_through_the_proxys_retries() {
    check_many_pollers(None);
}
