//! Tries every subcommand and admin request at every stage of a rolling upgrade. None of them may
//! write anything that the previous release can't read. `tools.txt` lists them.

use std::{collections::BTreeSet, fs, process::Command};

use pontoon_resp::Reply;

use super::{Deployment, NEW, OLD_LEVEL, old};
use crate::{
    archive::Archive,
    support::{Cluster, Ended, proxy::Proxy, run, text},
};

/// The lines of `tools.txt`, each split into what to run and what to expect.
fn steps() -> Vec<(String, String)> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/previous_release/tools.txt");
    let list = fs::read_to_string(path).unwrap();
    let lines = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let split = |line: &str| {
        let (step, expected) = line.split_once(" => ").unwrap_or_else(|| panic!("{line:?} has no `=>`"));
        (step.trim().to_string(), expected.to_string())
    };
    lines.map(split).collect()
}

impl Deployment {
    /// Runs all steps while these servers have the new binary.
    fn try_tools(&mut self, upgraded: &[usize]) {
        let id = upgraded[upgraded.len() - 1];
        let directory = tempfile::tempdir().unwrap();
        for (step, expected) in steps() {
            println!("{upgraded:?}: {step}");
            self.cluster.watchdog.reset();
            match step.split(' ').next().unwrap() {
                _ if expected.starts_with("skip: ") => {}
                "PONTOON" => upgraded.iter().for_each(|id| self.request(*id, &step, &expected)),
                "serve" => {
                    self.cluster.set_program(NEW);
                    self.cluster.restart(id);
                    self.cluster.await_caught_up(id);
                }
                // A proxy may not be newer than any server.
                "proxy" if upgraded.len() < 3 => {}
                "proxy" => assert_eq!(Proxy::start(&self.cluster, &[]).connect().ask("SET a b"), Reply::Ok),
                name => {
                    let mut command = Command::new(NEW);
                    command.args(step.split(' ').map(|word| self.expand(word, id)));
                    command.env("PONTOON_SERVERS", self.cluster.address(id)).current_dir(&directory);
                    let (codes, part) = match expected.split_once(' ') {
                        Some(("level", level)) if OLD_LEVEL.0 < level.parse().unwrap() => {
                            ("1", "feature level")
                        }
                        Some(("level", _)) => ("0", ""),
                        both => both.unwrap_or((expected.as_str(), "")),
                    };
                    let ended = Ended::of(&mut command);
                    let has_code = codes.split('|').any(|code| code.parse() == Ok(ended.code));
                    assert!(has_code && ended.text().contains(part), "{step}: {ended:?}");
                    if name == "drain" {
                        assert!(self.cluster.await_end(id).success());
                    }
                }
            }
        }
        self.assert_not_upgraded();
    }

    fn request(&self, id: usize, request: &str, expected: &str) {
        let words: Vec<String> = request.split(' ').map(|word| self.expand(word, id)).collect();
        match self.cluster.connect(id).try_call(&words).expect("the server replies") {
            Reply::Error(error) => {
                assert!(expected != "ok" && error.contains(expected), "{request}: {error}")
            }
            reply => assert_eq!(expected, "ok", "{request}: {reply:?}"),
        }
    }

    fn expand(&self, word: &str, id: usize) -> String {
        let cluster = &self.cluster;
        word.replace("$ID", &id.to_string())
            .replace("$SERVER", &cluster.address(id))
            .replace("$PEER", &format!("127.0.0.1:{}", cluster.peer_port(id)))
            .replace("$ADMIN", &format!("127.0.0.1:{}", cluster.admin_port(id)))
            .replace("$DATA", cluster.data(id).to_str().unwrap())
            .replace("$ARCHIVE", Archive::of(cluster).path.to_str().unwrap())
    }
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn no_tool_prevents_a_rollback() {
    let old = &old();
    let mut deployment = Deployment::start([old, old, old]);
    let archive = Archive::of(&deployment.cluster);
    let archiver = archive.start_program(Command::new(old), &deployment.cluster, &[]);
    let mut upgraded = Vec::new();
    for id in 1..=3 {
        deployment.install(id, NEW);
        upgraded.push(id);
        deployment.try_tools(&upgraded);
    }
    assert_eq!(deployment.client.ask("SET last write"), Reply::Ok);
    archive.await_writes(&deployment.cluster);
    drop(archiver);

    // After a crash, the old version replays the log that the new one has written.
    deployment.cluster.kill_all();
    deployment.cluster.set_program(old);
    deployment.cluster.restart_all();
    deployment.cluster.await_leader();
    deployment.assert_not_upgraded();
    assert_eq!(text(&deployment.client.ask("GET last")), "write");

    // The newest base backup is the new version's. Without it, the whole log is replayed.
    assert_restores(&deployment);
    archive.objects("base")[1..].iter().for_each(|base| fs::remove_file(base).unwrap());
    assert_restores(&deployment);
}

/// Checks that the previous release restores the archive up to the last write.
fn assert_restores(deployment: &Deployment) {
    let mut restored = Cluster::stopped(1, 1, &[]);
    let data = restored.data(1);
    deployment.tool(&old(), &format!("restore archive --data {}", data.display())).expect(0, &[]);
    restored.set_program(&old());
    restored.spawn(1, &[]);
    restored.await_leader();
    assert_eq!(text(&restored.connect(1).ask("GET last")), "write");
}

#[test]
fn every_subcommand_and_admin_request_is_listed() {
    // Unlike the help, the completions include hidden subcommands.
    let completions = run(&["completions", "bash"]).stdout;
    let subcommands =
        completions.lines().filter_map(|line| line.trim().strip_prefix("pontoon,")?.strip_suffix(')'));
    let mut existing: BTreeSet<String> = subcommands.map(String::from).collect();
    let cluster = Cluster::start(1, &[]);
    let Reply::Array(requests) = cluster.connect(1).ask("COMMAND LIST FILTERBY PATTERN pontoon|*") else {
        panic!("the reply is no list");
    };
    existing.extend(requests.iter().map(text));

    let name = |step: &str| match step.split(' ').collect::<Vec<_>>()[..] {
        ["PONTOON", request, ..] => format!("pontoon|{}", request.to_lowercase()),
        ref words => words[0].to_string(),
    };
    let listed: BTreeSet<String> = steps().iter().map(|(step, _)| name(step)).collect();
    let differences = Vec::from_iter(existing.symmetric_difference(&listed));
    assert!(differences.is_empty(), "add these to tools.txt, or remove them: {differences:?}");
}
