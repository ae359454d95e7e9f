//! Upgrades from a real build of the previous release, which `testing/upgrade` provides in
//! `PONTOON_PREVIOUS_BINARY`.

#![expect(clippy::print_stdout, reason = "the digests are the result of `testing/upgrade`")]

mod follower_commits;
mod recoveries;
mod tools;

use std::{env, fs, ops::RangeFrom, process::Command, sync::LazyLock, thread};

use bytes::Bytes;
use pontoon_admin::{ServerStatus, from_reply};
use pontoon_kv::{FeatureLevel, Levels};
use pontoon_resp::Reply;
use pontoon_swarm::{Generator, Shape, Target, Words, seeds};

use crate::{
    archive::{Archive, ENDS},
    support::{
        Cluster, Connection, Ended, SingleServer, binary_with_changed_error, bulk, proxy::Proxy, text,
        wait_until,
    },
};

const NEW: &str = env!("CARGO_BIN_EXE_pontoon");

/// The highest feature level of the previous release.
static OLD_LEVEL: LazyLock<FeatureLevel> = LazyLock::new(|| {
    let mut cluster = Cluster::stopped(1, 1, &[]);
    cluster.set_program(&old());
    cluster.restart(1);
    cluster.await_leader();
    let status: ServerStatus = from_reply(&cluster.connect(1).ask("PONTOON STATUS")).unwrap();
    FeatureLevel(status.feature_level_max)
});

/// Runs a command and folds its reply into a key, so that digests cover replies as well as data.
const RECORD_REPLY: &str = "
local before = redis.call('GET', 'replies') or ''
local reply = redis.pcall(unpack(ARGV))
redis.call('SET', 'replies', redis.sha1hex(before .. cmsgpack.pack(reply)))
";

/// Requests for the features of each level, which both versions must refuse alike below that level.
const FEATURES: &[(u32, &str)] = &[
    (3, "BF.ADD seen item"),
    (3, "BF.EXISTS seen item"),
    (3, "ACL SETUSER crawler +@bloom"),
    (3, "ACL SETUSER crawler +bf.add"),
    (3, RECORD_EXPIRED),
    (4, "ACL SETUSER crawler -@timeseries"),
    (5, "EVAL redis.call([[ZADD]],[[geo]],-1,1)assert(not(redis.call([[GEOHASH]],[[geo]],1)[1])) 0"),
];

const RECORD_EXPIRED: &str = "CONFIG SET db9-bytes-max 1mb db9-record-expired yes";

const CREATE: &str = "FT.CREATE items PREFIX 1 item: SCHEMA color TAG";
const SEARCH: [&str; 6] = ["FT.SEARCH", "items", "@color:{red}", "LIMIT", "0", "0"];

fn old() -> String {
    env::var("PONTOON_PREVIOUS_BINARY").expect("testing/upgrade sets this variable")
}

/// Whether there is anything to finalize. If not, a rollback always remains possible.
fn has_new_level() -> bool {
    *OLD_LEVEL < Levels::KNOWN.highest
}

/// A cluster, and a client behind the previous release's proxy.
struct Deployment {
    client: Connection,
    _proxy: Proxy,
    cluster: Cluster,
    seeds: RangeFrom<u64>,
}

impl Deployment {
    /// Bootstraps a cluster with one server for each binary.
    fn start(programs: [&str; 3]) -> Deployment {
        let mut cluster = Cluster::stopped(3, 3, &[]);
        for (id, program) in (1..).zip(programs) {
            cluster.set_program(program);
            cluster.restart(id);
        }
        Deployment::of(cluster)
    }

    fn of(cluster: Cluster) -> Deployment {
        cluster.await_leader();
        let proxy = Proxy::start_program(Command::new(old()), &cluster, &[]);
        Deployment { client: proxy.connect(), _proxy: proxy, cluster, seeds: seeds(1).start.. }
    }

    /// Replaces a server's binary under load, and checks that each write takes effect once.
    fn install(&mut self, id: usize, program: &str) {
        let Deployment { client, cluster, seeds, .. } = self;
        let mut generator = Generator::new(Shape::draw(seeds.next().unwrap(), Target::Simulator));
        client.ask("DEL counter");
        thread::scope(|scope| {
            let restart = scope.spawn(|| {
                cluster.terminate(id);
                cluster.set_program(program);
                cluster.restart(id);
                cluster.await_caught_up(id);
            });
            for count in (1..).take_while(|_| !restart.is_finished()) {
                client.pipeline(&[generator.command()]);
                assert_eq!(client.ask("INCR counter"), Reply::Integer(count));
            }
        });
        println!("server {id} runs {program}: {:?}", self.cluster.assert_states_equal());
    }

    /// Runs random commands of all kinds, directly and in a script, and compares the digests.
    fn swarm(&mut self) {
        for seed in self.seeds.by_ref().take(seeds(10).count()) {
            let mut shape = Shape::draw(seed, Target::Machine);
            // A blocking pop would wait for its timeout.
            shape.commands.0.retain(|syntax| !(syntax.line.starts_with('B') && syntax.has_mark('?')));
            let mut generator = Generator::new(shape);
            for wrap in [|words| words, recorded] {
                self.cluster.watchdog.reset();
                self.client.pipeline(&(0..100).map(|_| wrap(generator.command())).collect::<Vec<_>>());
                print!("seed {seed}: ");
                println!("{:?}", self.cluster.assert_states_equal());
            }
        }
    }

    fn assert_not_upgraded(&mut self) {
        let premature = Vec::from_iter(FEATURES.iter().filter(|(level, _)| *level > OLD_LEVEL.0));
        assert_eq!(premature.is_empty(), !has_new_level(), "list the new level's features in FEATURES");
        for id in 1..=3 {
            assert_eq!(self.cluster.figure(id, "raft_feature_level"), Some(OLD_LEVEL.0.into()));
            let mut client = self.cluster.connect(id);
            assert_eq!(
                text(&client.ask("INFO modules")).contains("name=bf,"),
                OLD_LEVEL.rules().bloom_filters
            );
            for (_, line) in &premature {
                client.error_of(line);
                assert_eq!(
                    client.pipeline(&[recorded(line.split(' ').map(Bytes::from).collect())]),
                    [Reply::Nil]
                );
            }
        }
        self.cluster.assert_states_equal();
    }

    /// Runs a subcommand of `program` in the cluster's directory.
    fn tool(&self, program: &str, line: &str) -> Ended {
        self.cluster.watchdog.reset();
        let mut command = Command::new(program);
        command.args(line.split(' ')).env("PONTOON_SERVERS", self.cluster.addresses().join(","));
        Ended::of(command.current_dir(self.cluster.directory.path()))
    }

    /// Checks that the old version can read everything the new version writes before the upgrade.
    fn check_ways_back(&mut self) {
        self.tool(NEW, "backup before").expect(0, &[]);
        self.tool(NEW, "restore before --data restored").expect(0, &[]);
        self.cluster.kill_all();
        self.tool(NEW, "recover data-3 --data recovered --accept-loss").expect(0, &[]);
        self.cluster.restart_all();
        for data in ["restored", "recovered"] {
            let server = SingleServer::start(&self.cluster.path(data), &[]);
            assert_eq!(server.call(&["SET", "new", "version"]), Reply::Ok);
            assert!(text(&server.call(&["INFO", "raft"])).contains(&format!("feature_level:{}", *OLD_LEVEL)));
            server.stop();
        }
        for name in ["before", "restored", "recovered", "archive"] {
            self.tool(&old(), &format!("verify {name}")).expect(0, &[]);
        }
        self.assert_not_upgraded();
    }
}

fn recorded(words: Words) -> Words {
    ["EVAL", RECORD_REPLY, "0"].map(Bytes::from).into_iter().chain(words).collect()
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn a_cluster_upgrades_rolls_back_and_upgrades_again() {
    let old = &old();
    let mut deployment = Deployment::start([old, old, old]);
    let archive = Archive::of(&deployment.cluster);
    let old_archiver = archive.start_program(Command::new(old), &deployment.cluster, &[]);
    for program in [NEW, old, NEW] {
        for id in 1..=3 {
            deployment.install(id, program);
            deployment.assert_not_upgraded();
            deployment.swarm();
            for tools in [NEW, old] {
                deployment.tool(tools, "status").expect(0, &["feature level"]);
            }
        }
    }
    deployment.check_ways_back();
    if has_new_level() {
        let is_named = || deployment.tool(NEW, "doctor --json").stdout.contains("outdated-archiver");
        deployment.cluster.wait_until("the doctor names the old archiver", is_named);
        deployment.tool(NEW, "upgrade").expect(1, &["restart every archiver"]);
    }
    drop(old_archiver);
    let archiver = archive.start(&deployment.cluster, &[]);
    assert_eq!(deployment.client.ask("HSET item:1 color red"), Reply::Integer(1));
    deployment
        .cluster
        .wait_until("the old archiver is forgotten", || deployment.tool(NEW, "upgrade").code == 0);
    deployment.cluster.assert_states_equal();
    assert_eq!(deployment.cluster.figure(1, "raft_feature_level"), Some(Levels::KNOWN.highest.0.into()));

    assert_eq!(deployment.client.ask(RECORD_EXPIRED), Reply::Ok);
    let in_timers = |command: &str| format!("redis.call('SELECT', 9) return redis.call({command})");
    let start_timer = in_timers("'SET', 'timer', 'v', 'PX', 1");
    let count_timers = ["EVAL", &in_timers("'XLEN', '__expired__'"), "0"];
    assert_eq!(deployment.client.call(&["EVAL", &start_timer, "0"]), Reply::Ok);
    wait_until("the timer is recorded", || deployment.client.call(&count_timers) == Reply::Integer(1));

    let both = Reply::Array(vec![Reply::Integer(2)]);
    assert_eq!(deployment.client.ask(CREATE), Reply::Ok);
    deployment.client.ask("HSET item:2 color red");
    assert_eq!(deployment.client.ask("BF.ADD seen item"), Reply::Integer(1));
    deployment.install(1, NEW);
    assert_eq!(deployment.client.call(&SEARCH), both);
    deployment.client.ask("FT.CREATE failing PREFIX 1 item: SCHEMA color NUMERIC");
    let is_reported = || deployment.tool(old, "doctor").text().contains("can't be indexed");
    deployment.cluster.wait_until("the old doctor shows a problem of the new servers", is_reported);

    // With only the first base backup, the restore replays both versions' entries and the upgrade.
    archive.await_writes(&deployment.cluster);
    drop(archiver);
    archive.objects("base")[1..].iter().for_each(|base| fs::remove_file(base).unwrap());
    deployment.tool(NEW, "backup after").expect(0, &[]);
    deployment.tool(NEW, "restore after --data upgraded").expect(0, &[]);
    let replayed = archive.serve_despite(&[], &[ENDS]);
    for restored in [replayed, SingleServer::start(&deployment.cluster.path("upgraded"), &[])] {
        assert_eq!(restored.call(&SEARCH), both);
        assert_eq!(restored.call(&["BF.EXISTS", "seen", "item"]), Reply::Integer(1));
        assert_eq!(restored.call(&count_timers), Reply::Integer(1));
        assert_eq!(restored.call(&["GET", "replies"]), bulk(&text(&deployment.client.ask("GET replies"))));
    }

    if has_new_level() {
        deployment.tool(old, "verify after").expect(1, &["run a newer version"]);
        let cluster = &mut deployment.cluster;
        cluster.terminate(2);
        cluster.set_program(old);
        cluster.restart(2);
        assert!(!cluster.await_end(2).success());
        cluster.await_log(2, "run a newer version");
    } else {
        deployment.tool(old, "verify after").expect(0, &[]);
        deployment.install(2, old);
    }
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn a_new_cluster_with_an_old_member_keeps_the_old_level() {
    let mut deployment = Deployment::start([NEW, NEW, &old()]);
    deployment.assert_not_upgraded();
    deployment.install(3, NEW);
    deployment.assert_not_upgraded();
}

/// Follows the changelog: the file is corrected in place, without a restart of the old version.
#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn a_cluster_with_a_refused_secret_file_upgrades_without_downtime() {
    const GENERATED: &str = "0123456789abcdef0123456789abcdef";
    let old = &old();
    for (refused, corrected) in [
        (format!("This file is managed by hand\n{GENERATED}\n"), format!("{GENERATED}\n")),
        ("correct horse battery\n".into(), "# the next line is a secret\ncorrect horse battery\n".into()),
    ] {
        let mut cluster = Cluster::stopped(3, 3, &[]);
        let file = cluster.path("secret");
        fs::write(&file, refused).unwrap();
        cluster.set_program(old);
        cluster.restart_all();
        let mut deployment = Deployment::of(cluster);

        let cluster = &mut deployment.cluster;
        cluster.terminate(1);
        cluster.set_program(NEW);
        cluster.restart(1);
        assert!(!cluster.await_end(1).success());
        cluster.await_log(1, "line 1 isn't a random word");
        fs::write(&file, corrected).unwrap();
        cluster.restart(1);
        cluster.await_caught_up(1);
        for (id, program) in [(2, NEW), (1, old), (3, NEW), (1, NEW)] {
            deployment.install(id, program);
        }
    }
}

#[test]
#[ignore = "testing/upgrade runs it with earlier releases"]
fn a_stopped_cluster_opens_in_the_new_version() {
    let mut cluster = Cluster::stopped(3, 3, &[]);
    for (count, program) in (1..).zip([&old(), NEW]) {
        cluster.set_program(program);
        cluster.restart_all();
        let leader = cluster.await_leader();
        assert_eq!(cluster.connect(leader).ask("INCR starts"), Reply::Integer(count));
        cluster.kill_all();
    }
    cluster.restart_all();
    cluster.await_leader();
    let servers = cluster.addresses().join(",");
    Ended::of(Command::new(NEW).args(["upgrade", "--servers", &servers])).expect(0, &[]);
    cluster.assert_states_equal();
    assert_eq!(cluster.figure(1, "raft_feature_level"), Some(Levels::KNOWN.highest.0.into()));
}

/// Plants the smallest possible change, one letter of an error reply, in a copy of the new binary.
#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
#[should_panic(expected = "states differ")]
fn a_changed_write_result_is_caught() {
    let directory = tempfile::tempdir().unwrap();
    let changed = binary_with_changed_error(directory.path());

    let old = &old();
    let mut deployment = Deployment::start([old, old, old]);
    // No more commands than the real upgrade runs while the versions are mixed.
    deployment.install(1, &changed);
    (0..6).for_each(|_| deployment.swarm());
}
