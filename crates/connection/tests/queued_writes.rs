//! A read waits for the writes that are queued behind other connections' reads.

use std::{
    collections::VecDeque,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use pontoon_connection::{Action, Progress, RequestTimer, Task, notify::QueuedWrites};
use pontoon_kv::{Command, Database, NodeId, registry::PING};
use pontoon_random::{Rng, for_seeds};
use pontoon_replica::{Answer, Request};
use pontoon_resp::Reply;

use crate::support::Driver;

const NOTHING: [&str; 0] = [];

/// The clients of two servers, which hear of each other's writes at once. Even clients use the
/// first server. Each event returns the requests that reach a core, such as `1: get k`.
struct Shard {
    servers: [Arc<QueuedWrites>; 2],
    clients: Vec<(Driver, VecDeque<Vec<Bytes>>)>,
}

impl Shard {
    fn new() -> Shard {
        let servers = [(); 2].map(|()| Arc::<QueuedWrites>::default());
        let now = Driver::direct().now;
        let connect = |client: usize| {
            let mut driver = Driver::direct();
            driver.host.queued_writes = Some(servers[client % 2].clone());
            driver.now = now;
            (driver, VecDeque::new())
        };
        Shard { clients: (0..6).map(connect).collect(), servers }
    }

    /// Client 0 is a proxy's link.
    fn with_proxy() -> Shard {
        let mut shard = Shard::new();
        shard.driver(0).host.recipient.is_proxied = true;
        shard
    }

    fn driver(&mut self, client: usize) -> &mut Driver {
        &mut self.clients[client].0
    }

    /// Delivers requests, separated by `;`, each in its own packet.
    fn send(&mut self, client: usize, requests: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for request in requests.split(';') {
            self.clients[client]
                .1
                .push_back(request.split(' ').map(|word| word.to_string().into()).collect());
            lines.extend(self.settle());
        }
        lines
    }

    /// Answers a client's oldest request.
    fn answer(&mut self, client: usize, reply: Reply) -> Vec<String> {
        let Driver { machine, host, now } = self.driver(client);
        machine.on_answer(host.submitted.remove(0), Answer::Reply(reply), host, *now);
        self.settle()
    }

    fn settle(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            let mut has_news = false;
            for client in 0..self.clients.len() {
                lines.extend(self.serve(client));
                let (own, other) = (&self.servers[client % 2], &self.servers[1 - client % 2]);
                if let Poll::Ready(news) = own.poll_news(&Context::from_waker(Waker::noop())) {
                    other.on_news(NodeId(client as u64 % 2), &news, self.clients[client].0.now);
                    has_news = true;
                }
            }
            if !has_news {
                return lines;
            }
        }
    }

    fn serve(&mut self, client: usize) -> Vec<String> {
        let (Driver { machine, host, now }, input) = &mut self.clients[client];
        loop {
            machine.look_for_write(input, host, *now);
            let Some(words) = machine.advance(host, *now).then(|| input.pop_front()).flatten() else { break };
            if machine.on_next_request(&words, host, *now) {
                machine.on_request(interpret(&words), RequestTimer::new(&PING, Vec::new()), host);
            }
        }
        machine.on_submitted();
        while let Some(words) = machine.next_preview().and_then(|at| input.get(at))
            && machine.preview(words, host, *now)
        {}
        let describe = |request: Request| {
            let command = request.command().expect("clients send commands");
            let path = if matches!(request, Request::Plain(_)) { "" } else { " in the log" };
            format!("{client}: {} {}{path}", command.name(), command.args()[0].escape_ascii())
        };
        host.requests.drain(..).map(describe).collect()
    }
}

fn interpret(words: &[Bytes]) -> Action<()> {
    let command = |words| Command::parse(Database::FIRST, words);
    match &words[0][..] {
        b"BLPOP" => Action::Task(Task::new(|_, _| Progress::Wait(None)).blocking()),
        b"TASK" => {
            let request = Request::Plain(command(&words[1..]).unwrap());
            Action::Task(Task::after_answer(request, |_, answer| Progress::Answer(answer)))
        }
        b"SHARED" => Action::Request(Request::UnorderedRead {
            command: command(&words[1..]).unwrap(),
            is_recent: false,
        }),
        _ => command(words)
            .map_or(Action::Reply(Reply::Ok), |command| Action::Request(Request::Plain(command))),
    }
}

#[test]
fn a_read_waits_for_each_write_that_is_queued_behind_a_read() {
    for read in ["GET a", "SCAN 0", "TASK GET a"] {
        for reader in [1, 2] {
            let mut shard = Shard::new();
            assert_eq!(shard.send(0, &format!("{read};INCR b;INCR c;PING;INCR d")).len(), 1);
            assert_eq!(shard.send(3, "GET other"), ["3: get other"]);
            assert_eq!(shard.send(reader, "GET d"), NOTHING);
            let lines = shard.answer(0, Reply::Nil);
            assert_eq!(lines, ["0: incr b", "0: incr c", "0: incr d", &format!("{reader}: get d")]);
        }
    }
}

#[test]
fn logged_reads_and_tasks_wait_too() {
    let mut shard = Shard::new();
    shard.send(0, "GET a;INCR b");
    assert_eq!(shard.send(1, "INCR c;GET b"), ["1: incr c"]);
    assert_eq!(shard.send(2, "TASK GET b"), NOTHING);
    assert_eq!(shard.answer(0, Reply::Nil), ["0: incr b", "1: get b in the log", "2: get b"]);
}

#[test]
fn a_queued_write_has_the_database_and_the_outcome_of_its_transaction() {
    for (requests, waits) in [
        ("MULTI;INCR k;EXEC", true),
        ("MULTI;BLPOP k 0;EXEC", true),
        ("BATCH 1 2 INCR k", true),
        ("MULTI;INCR k", false),
        ("MULTI;INCR k;DISCARD", false),
        ("SELECT 1;INCR k", false),
        ("SELECT 1;SELECT 0;INCR k", true),
        ("AUTH user password;INCR k", false),
    ] {
        let mut shard = Shard::new();
        shard.send(0, &format!("GET a;INCR b;{requests}"));
        assert_eq!(shard.send(1, "GET k").is_empty(), waits, "{requests}");
    }
}

#[test]
fn a_write_behind_a_blocking_command_delays_nobody() {
    for requests in ["BLPOP q 0;INCR k", "GET a;BLPOP q 0;INCR k", "GET a;INCR b;BLPOP q 0;INCR k"] {
        let mut shard = Shard::new();
        shard.send(0, requests);
        assert_eq!(shard.send(1, "GET k"), ["1: get k"], "{requests}");
    }
}

#[test]
fn a_write_behind_unread_replies_delays_nobody() {
    let mut shard = Shard::new();
    shard.send(0, "GET a;INCR k");
    assert_eq!(shard.send(1, "GET k"), NOTHING);
    assert_eq!(shard.answer(0, Reply::Bytes(vec![0; 32 << 20].into())), ["1: get k"]);
    shard.send(0, "INCR l");
    assert_eq!(shard.send(2, "GET l"), ["2: get l"]);
}

#[test]
fn a_write_that_is_forbidden_or_whose_connection_has_ended_delays_nobody() {
    let mut shard = Shard::with_proxy();
    shard.driver(0).host.is_read_only = true;
    shard.send(0, "GET a;PROXY QUEUED 0 INCR k;INCR b;INCR k;PROXY QUEUED 0 INCR k");
    assert_eq!(shard.send(1, "GET k"), ["1: get k"]);

    shard.send(2, "GET a;INCR k");
    assert_eq!(shard.send(1, "GET k"), NOTHING);
    shard.clients[2] = (Driver::direct(), VecDeque::new());
    assert_eq!(shard.settle(), ["1: get k"]);
}

#[test]
fn a_read_waits_only_briefly_for_a_write_behind_a_slow_read() {
    let mut shard = Shard::new();
    shard.send(0, "KEYS *;INCR k");
    shard.send(1, "GET k");
    assert_eq!(shard.driver(1).sleep(), Duration::from_millis(250));
    assert_eq!(shard.settle(), ["1: get k"]);
}

#[test]
fn a_read_does_not_wait_for_a_write_that_was_queued_after_its_arrival() {
    let mut shard = Shard::new();
    shard.send(0, "GET a;INCR k");
    shard.send(1, "GET k;GET l");
    shard.send(2, "GET a;INCR k;INCR l");
    assert_eq!(shard.answer(0, Reply::Nil), ["0: incr k", "1: get k", "1: get l"]);
}

#[test]
fn clients_that_read_and_write_one_key_do_not_take_turns() {
    let mut shard = Shard::new();
    for client in 0..3 {
        shard.send(client, "GET k;INCR k");
    }
    let lines = shard.answer(0, Reply::Nil);
    let chains = ["1: get k", "1: incr k", "2: get k", "2: incr k"].map(|line| format!("{line} in the log"));
    assert_eq!((&*lines[0], &lines[1..]), ("0: incr k", &chains[..]));
}

#[test]
fn clients_do_not_take_turns_if_their_writes_are_too_large_for_a_chain() {
    let mut shard = Shard::new();
    for client in 0..3 {
        shard.send(client, &format!("GET k;SET k {}", "v".repeat(4 << 10)));
    }
    let lines = shard.answer(0, Reply::Nil);
    assert_eq!(lines, ["0: set k", "1: get k in the log", "1: set k", "2: get k in the log", "2: set k"]);
}

#[test]
fn a_reported_write_counts_until_it_arrives_or_is_cleared() {
    let mut shard = Shard::with_proxy();
    shard.send(0, "GET a;PROXY QUEUED 0 INCR k;PROXY QUEUED 0 INCR l");
    assert_eq!([shard.send(1, "GET k"), shard.send(2, "GET l"), shard.answer(0, Reply::Nil)], [NOTHING; 3]);
    assert_eq!(shard.send(0, "INCR k"), ["0: incr k", "1: get k"]);
    assert_eq!(shard.send(0, "PROXY QUEUED"), ["2: get l"]);
    assert_eq!(shard.driver(0).read(), "_\r\n", "a report has no reply");
}

#[test]
fn a_read_that_a_proxy_sends_late_precedes_the_writes_behind_it() {
    let mut shard = Shard::with_proxy();
    shard.send(0, "GET a;PROXY QUEUED 0 INCR b;PROXY QUEUED 0 INCR k");
    assert_eq!(shard.send(1, "GET k;INCR l"), NOTHING);
    shard.answer(0, Reply::Nil);
    assert_eq!(shard.send(0, "INCR b;GET l"), ["0: incr b", "0: get l in the log"]);
}

#[test]
fn a_shared_read_is_refused_rather_than_delay_other_clients() {
    let mut shard = Shard::with_proxy();
    shard.send(1, "GET a;INCR k");
    let lines = shard.send(0, "SHARED GET k;SHARED GET l");
    assert!(lines.len() == 1 && lines[0].starts_with("0: get l"), "{lines:?}");
    assert!(shard.driver(0).read().contains("deferred"));
}

/// Time stands still, so reads that waited for each other's writes would never end.
#[test]
fn reads_follow_the_earlier_writes_without_a_deadlock() {
    for_seeds(0..200, |seed| {
        let (mut rng, mut shard) = (Rng::new(seed), Shard::new());
        let keys = 1 + rng.index(5);
        // Each client's requests that haven't been submitted: their arrivals, commands and keys.
        let mut waiting = vec![VecDeque::<(usize, &str, usize)>::new(); 6];
        for step in 0..2_000 {
            let client = if step < 300 { rng.index(6) } else { step % 6 };
            let in_flight = shard.driver(client).host.submitted.len();
            let lines = if step < 300 && in_flight + waiting[client].len() < 12 && rng.index(3) > 0 {
                let (name, key) = (["GET", "HGETALL", "INCR", "DEL"][rng.index(4)], rng.index(keys));
                waiting[client].push_back((step, name, key));
                shard.send(client, &format!("{name} {key}"))
            } else if in_flight > 0 {
                shard.answer(client, Reply::Nil)
            } else {
                continue;
            };
            for line in lines {
                let (arrival, name, key) = waiting[line[..1].parse::<usize>().unwrap()].pop_front().unwrap();
                let is_earlier_write = |other: &(usize, &str, usize)| {
                    other.0 < arrival && other.2 == key && !other.1.contains("GET")
                };
                let overtakes = waiting.iter().flatten().any(is_earlier_write);
                assert!(!(name.contains("GET") && overtakes), "{line} misses a write");
            }
        }
        assert!(waiting.iter().all(VecDeque::is_empty), "{waiting:?} never end");
    });
}
