//! Continuous backup to a directory. `testing/system/test_archive.py` tests S3.

mod bad_objects;
mod faults;
mod moments;
mod monitoring;
mod timelines;
mod undo;
mod users;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};

use pontoon_archive_rules::Object;
use pontoon_resp::Reply;

use crate::support::{Cluster, Ended, Process, SingleServer, eventually, files, http_get, pontoon, run};

pub(crate) const ENDS: &str = "the archive ends at";

/// The archive of a cluster, in a directory.
pub(crate) struct Archive {
    pub(crate) path: PathBuf,
}

impl Archive {
    pub(crate) fn of(cluster: &Cluster) -> Archive {
        Archive { path: cluster.path("archive") }
    }

    /// Starts an archiver, and waits until the archive has all writes.
    pub(crate) fn start(&self, cluster: &Cluster, flags: &[&str]) -> Process {
        self.start_program(pontoon(&[]), cluster, flags)
    }

    /// Like [`Archive::start`], with another `pontoon` binary.
    pub(crate) fn start_program(&self, mut command: Command, cluster: &Cluster, flags: &[&str]) -> Process {
        let log = File::options().create(true).append(true).open(self.path.with_extension("log")).unwrap();
        command.args(["archive", "--servers", &cluster.addresses().join(",")]);
        let archiver = Process::spawn(command.arg(&self.path).args(flags).stderr(log));
        self.await_writes(cluster);
        archiver
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path.with_extension("log")).unwrap()
    }

    /// Writes a key, and waits until the archive can restore it.
    pub(crate) fn await_writes(&self, cluster: &Cluster) {
        let leader = cluster.await_leader();
        let now = now_ms(cluster, leader);
        let is_archived =
            |object: &PathBuf| parse(object).last.unix_ms > now && !self.objects("base").is_empty();
        // A base must follow each gap.
        let has_base = || {
            let history = self.run("history", &[]);
            let mut gaps = history.stderr.lines().filter(|line| line.contains("has a gap"));
            history.code == 0 && gaps.all(|gap| gap.contains(" and --before-entry"))
        };
        let found = eventually(|| {
            ([self.objects("end"), self.objects("log")].concat().iter().any(is_archived) && has_base())
                .then_some(())
        });
        found.unwrap_or_else(|| panic!("the archive doesn't catch up:\n{}", self.log()));
    }

    /// The files of a kind, oldest first.
    pub(crate) fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let clusters = fs::read_dir(&self.path).into_iter().flatten();
        let directories = clusters.map(|cluster| cluster.unwrap().path().join("0").join(kind));
        let mut objects: Vec<_> = directories
            .filter(|directory| directory.is_dir())
            .flat_map(|directory| files(&directory, ""))
            .collect();
        objects.retain(|path| path.extension().is_none_or(|extension| extension != "partial"));
        objects
    }

    fn run(&self, command: &str, flags: &[&str]) -> Ended {
        run(&[&[command, self.path.to_str().unwrap()], flags].concat())
    }

    /// Runs `restore`, and returns the new data directory.
    fn restore(&self, flags: &[&str]) -> (Ended, PathBuf) {
        let data = self.new_path();
        (self.run("restore", &[flags, &["--data", data.to_str().unwrap()]].concat()), data)
    }

    /// Restores to a point in time and starts a server on the result. Only the latest restore point
    /// may cause a warning.
    #[track_caller]
    fn serve(&self, flags: &[&str]) -> SingleServer {
        let is_newest = !flags.contains(&"--until") && !flags.contains(&"--before-entry");
        self.serve_despite(flags, is_newest.then_some(ENDS).as_slice())
    }

    /// Like [`Archive::serve`], with exactly these warnings.
    #[track_caller]
    pub(crate) fn serve_despite(&self, flags: &[&str], warnings: &[&str]) -> SingleServer {
        let (ended, data) = self.restore(flags);
        assert_eq!(ended.expect(0, warnings).stderr.matches("warning").count(), warnings.len(), "{ended:?}");
        SingleServer::start(&data, &[])
    }

    /// Asserts that `restore` fails with these messages, and leaves no data.
    #[track_caller]
    fn expect_refusal(&self, flags: &[&str], parts: &[&str]) {
        let (ended, data) = self.restore(flags);
        ended.expect(1, parts);
        let mut left = fs::read_dir(data).into_iter().flatten().flatten();
        assert!(left.all(|file| file.file_name() == "LOCK"), "the data directory isn't empty");
    }

    fn copy(&self) -> Archive {
        let copy = Archive { path: self.new_path() };
        copy_into(&self.path, &copy.path);
        copy
    }

    fn new_path(&self) -> PathBuf {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        self.path.with_file_name(format!("new-{}", NEXT.fetch_add(1, Ordering::Relaxed)))
    }
}

fn copy_into(from: &Path, to: &Path) {
    Ended::of(Command::new("cp").arg("-rT").args([from, to])).expect(0, &[]);
}

fn name(object: &Path) -> &str {
    object.file_name().unwrap().to_str().unwrap()
}

fn parse(object: &Path) -> Object {
    Object::parse(&format!("{}/{}", name(object.parent().unwrap()), name(object))).unwrap()
}

/// The cluster's time, from a log entry.
fn now_ms(cluster: &Cluster, id: usize) -> u64 {
    let script =
        "redis.call('SET', 'mark', 'x') local t = redis.call('TIME') return t[1] * 1000 + t[2] / 1000";
    match cluster.connect(id).call(&["EVAL", script, "0"]) {
        Reply::Integer(unix_ms) => unix_ms as u64,
        other => panic!("no time: {other:?}"),
    }
}

fn metric(cluster: &Cluster, id: usize, name: &str) -> Option<f64> {
    let (_, text) = http_get(cluster.admin_port(id), "/metrics");
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}
