//! `kill -9` at random times: afterwards, the state and the replayed log equal a model.
//!
//! A child process writes entries to the log, applies them, flushes, trims, purges, and sometimes
//! installs a snapshot, as fast as possible, until it's killed. Everything that it writes is
//! derived from the log index, so the parent knows the expected contents.

mod common;

use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use common::{
    Directory, Model, Rng, contents,
    server::{NODE, Server, advance, batch_of, entry_at, install, is_junk, junk_at, reset, term_at, trim},
};
use pontoon_kv::{Entry, Index, Store};
use pontoon_replica::{HardState, Persist};
use pontoon_storage::state::Notice;

const KILLS: u64 = 20;
/// Size of log files and memtables.
const FILE_BYTES: u64 = 64 << 10;
/// Environment variable that passes the data directory to the child.
const DIRECTORY_VARIABLE: &str = "PONTOON_CRASH_TEST_DIRECTORY";

#[test]
fn after_kill_9_the_state_equals_the_model() {
    let seed = pontoon_random::fresh_seed();
    let mut random = Rng::new(seed);
    let directory = Directory::new();
    let data = directory.join("data");
    let (mut durable, mut model) = (Index(0), Model::new());
    let (mut replayed, mut trimmed) = (0, 0);
    for kill in 1..=KILLS {
        // One child in four is killed during startup.
        let (writes, pause_us) = match random.below(4) {
            0 => (0, random.below(50_000)),
            _ => (1 + random.below(300), random.below(2_000)),
        };
        let acknowledged = run_and_kill(&data, writes, Duration::from_micros(pause_us));
        let context = format!(
            "seed {seed}, kill {kill} after {writes} writes and {pause_us} µs, {acknowledged} acknowledged"
        );

        let mut server = Server::open(&data, FILE_BYTES).expect("the server starts");
        let applied = server.store.applied();
        assert!(applied >= durable, "{context}: the state went back from {durable} to {applied}");
        advance(&mut model, durable, applied);
        durable = applied;
        assert_eq!(contents(&server.store), model, "{context}: the state of {applied}");
        for entry in server.restored.entries.iter().filter(|entry| !is_junk(entry)) {
            assert_eq!(*entry, entry_at(entry.index.0), "{context}");
        }
        let last = server.replay();
        assert!(last >= acknowledged, "{context}: the log ends at {last}");
        let mut replayed_model = model.clone();
        advance(&mut replayed_model, applied, last);
        assert_eq!(
            contents(&server.store),
            replayed_model,
            "{context}: the state of {last}, replayed from {applied}"
        );
        replayed += last.0 - applied.0;
        trimmed = server.restored.trimmed.0.0;
    }
    assert!(replayed > 0 && trimmed > 0, "seed {seed}: {replayed} entries replayed, trimmed to {trimmed}");
}

/// Kills the child this long after it has acknowledged some writes. Returns the last index that it
/// acknowledged.
fn run_and_kill(data: &Path, writes: u64, pause: Duration) -> Index {
    let program = std::env::current_exe().expect("this test is a program");
    let child = Command::new(program)
        .args(["--ignored", "--exact", "writes_until_it_is_killed", "--nocapture"])
        .env(DIRECTORY_VARIABLE, data)
        .stdout(Stdio::piped())
        .spawn()
        .expect("the child starts");
    let mut child = Reaped(child);
    let output = child.0.stdout.take().expect("its output is piped");
    let lines = BufReader::new(output).lines().map_while(Result::ok);
    let mut acknowledged = lines.filter_map(|line| line.strip_prefix("acknowledged ")?.parse::<u64>().ok());
    let mut last = 0;
    for _ in 0..writes {
        last = acknowledged.next().expect("the child writes until it is killed");
    }
    thread::sleep(pause);
    assert!(child.0.try_wait().expect("the child is known").is_none(), "the child ended by itself");
    child.0.kill().expect("the child is killed");
    child.0.wait().expect("the child is gone");
    Index(acknowledged.last().unwrap_or(last))
}

/// Kills the child if the test fails.
struct Reaped(Child);

impl Drop for Reaped {
    fn drop(&mut self) {
        let _gone_already = self.0.kill();
        let _gone_already = self.0.wait();
    }
}

#[test]
#[ignore = "the child process of after_kill_9_the_state_equals_the_model"]
fn writes_until_it_is_killed() {
    let directory = std::env::var_os(DIRECTORY_VARIABLE).expect("the parent names the directory");
    let mut server = Server::open(Path::new(&directory), FILE_BYTES).expect("the server starts");
    server.fit();
    let mut index = server.replay().0;
    let mut model = contents(&server.store);
    let mut random = Rng::new(pontoon_random::fresh_seed());
    let mut turn = 0;
    loop {
        turn += 1;
        // Never older than the entries.
        let hard_state = Some(HardState { term: term_at(index + 10), vote: NODE, commit: Index(index) });
        if random.below(3) == 0 {
            let junk = (index + 1..=index + 1 + random.below(3)).map(junk_at).collect();
            server.write(Persist { hard_state, entries: junk, ..Persist::default() });
        }
        let last = index + 1 + random.below(6);
        let entries: Vec<Entry> = (index + 1..=last).map(entry_at).collect();
        server.write(Persist { sync: true, hard_state, entries: entries.clone(), ..Persist::default() });
        acknowledge(last);
        for entry in &entries {
            server.store.write(entry.index, batch_of(entry)).expect("the state accepts it");
        }
        advance(&mut model, Index(index), Index(last));
        index = last;
        if turn % 20 == 0 {
            server.store.handle().request_flush();
        }
        if turn % 150 == 0 {
            index = install_snapshot(&mut server, &mut model, index);
        }
        trim_durable(&server, &mut random);
    }
}

/// Skips entries, like a follower that gets a snapshot.
fn install_snapshot(server: &mut Server, model: &mut Model, index: u64) -> u64 {
    let target = index + 50;
    advance(model, Index(index), Index(target));
    install(server, model, Index(target));
    server.write(reset(target));
    acknowledge(target);
    target
}

/// Trims the log to a random position in the durable part of the state.
fn trim_durable(server: &Server, random: &mut Rng) {
    while let Ok(notice) = server.notices.try_recv() {
        match notice {
            Notice::Durable(durable) => {
                let position = durable.0.saturating_sub(random.below(30));
                server.write(trim(position));
                server.log.purge().expect("the log purges");
            }
            Notice::Failed(error) => panic!("{error}"),
        }
    }
}

fn acknowledge(index: u64) {
    let mut output = std::io::stdout();
    writeln!(output, "acknowledged {index}").and_then(|()| output.flush()).expect("the parent listens");
}
