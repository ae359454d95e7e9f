"""Archives three servers to an S3 server, and restores them.

Runs the commands of docs/operations/undo-mistake.md after a FLUSHALL under BullMQ. Then kills the archiver, the leader and S3
under load, and finally destroys all servers and their disks.
"""

import itertools
import os
import re
import shutil
import subprocess
import threading
import time

import pytest

from cluster import PATIENT, ROOT, Connection, client_command, eventually, progress, run, store_megabytes, wait_for
from harness import both_forms
from s3 import BUCKET, S3

pytestmark = pytest.mark.tools("redis", "node-applications")

URL = f"s3://{BUCKET}/orders"
PAGE = (ROOT / "docs/operations/undo-mistake.md").read_text()


def pontoon(*words, code=0, **variables):
    """Runs a command that must exit with this code, and returns its stdout and stderr."""
    done = subprocess.run(["pontoon", *map(str, words)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=os.environ | variables, timeout=900)
    assert done.returncode == code, f"{words} exited with {done.returncode}:\n{done.stdout}"
    return done.stdout


def start_archiver(cluster, *flags):
    return cluster.spawn("archiver", ["pontoon", "archive", URL, "--retention", "7d", *flags])


def await_archive(cluster):
    """Waits until the archive can restore all writes so far."""
    marker = f"marker:{time.time_ns()}"
    eventually(lambda: Connection(cluster.port).call("SETNX", marker, 1))
    has_marker = lambda: marker in pontoon("history", URL, "--command", "setnx", "--since", "5m") and pontoon("history", URL)
    wait_for("the archive", has_marker, errors=AssertionError)


def refuse_bad_settings():
    for command in ["archive", URL], ["backup", URL], ["restore", URL, "--data", "never"], ["history", URL]:
        assert "AWS_SECRET_ACCESS_KEY" in pontoon(*command, code=1, AWS_SECRET_ACCESS_KEY="wrong")
    assert "AWS_ENDPOINT" in pontoon("archive", URL, code=1, AWS_ENDPOINT="localhost:9000")
    assert "AWS_ACCESS_KEY_ID contains a line break" in pontoon("archive", URL, code=1, AWS_ACCESS_KEY_ID="key\nid")
    for command in ["archive", "s3://missing/orders"], ["backup", "s3://missing/monday"], ["restore", "s3://missing/orders", "--data", "never"]:
        assert re.search("create the bucket|that the bucket exists", pontoon(*command, code=1))
    assert not os.path.exists("never")


def back_up_once(cluster):
    # This is enough data for a multipart upload.
    store_megabytes(cluster.port, 17)
    url = f"s3://{BUCKET}/monday.backup"
    pontoon("backup", url)
    assert "intact: backup" in pontoon("verify", url)
    assert "restored the backup" in pontoon("restore", url, "--data", "monday")
    cluster.call(1, "FLUSHALL")


def jobs(port):
    keys = Connection(port).call("KEYS", "bull:mail:job-*")
    return {int(found[1]) for key in keys if (found := re.fullmatch(rb"bull:mail:job-(\d+)", key))}


def follow_section(cluster, section, entry=""):
    """Runs the commands in a section of the page with this log entry number, and yields their outputs."""
    text = PAGE.split(f"\n## {section}\n")[1].split("\n## ")[0].replace("81234", entry)
    for command in re.findall(r"^\$ (.*(?:\n    .*)*)", text, re.MULTILINE):
        progress(f"$ {command}")
        if command.endswith(" &"):
            cluster.spawn("restored", command.split()[:-1])
        else:
            yield run("bash", "-e", "-o", "pipefail", "-c", command)


def undo_mistake(cluster):
    application = cluster.spawn("application", client_command("node-applications", "bullmq_steady.js", cluster.port))
    cluster.await_log("application", "added job-100.")
    run("redis-cli", "-p", cluster.port, "FLUSHALL")
    wait_for("later jobs", lambda: len(jobs(cluster.port)) > 50)
    application.kill()
    await_archive(cluster)
    later = jobs(cluster.port)

    (found,) = follow_section(cluster, "Find the log entry")
    entry = re.fullmatch(r"\S+  entry (\d+)  db 0  FLUSHALL  by default  proxy \w{8}", found.splitlines()[-1])[1]
    neighbors, restored, _ = follow_section(cluster, "Restore next to the running cluster", entry)
    assert f"(log entry {int(entry) - 1})" in restored, restored
    earlier, copy = jobs(cluster.port + 101), Connection(cluster.port + 101)
    # The job that was being added may share the entry, and so be in neither cluster.
    shares_entry = "EVAL" in neighbors.split("FLUSHALL")[0]
    assert earlier == set(range(len(earlier))) and 0 <= min(later) - len(earlier) <= shares_entry, (earlier, later, neighbors)
    states = [("LLEN", "wait"), ("LLEN", "active"), ("ZCARD", "completed")]
    assert sum(int(copy.call(command, f"bull:mail:{state}")) for command, state in states) == len(earlier)

    list(follow_section(cluster, "Get some keys back"))
    assert jobs(cluster.port) == earlier | later
    assert cluster.call(1, "HGET", "bull:mail:job-7", "data") == b'{"number":7}'
    progress(f"the restored cluster has the {len(earlier)} jobs before the mistake, and none of the {len(later)} later ones")


class Load(threading.Thread):
    """Writes increasing numbers with 2 kB of padding through the proxy, and records when each one was acknowledged."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self.port, self.times, self.running = port, [], threading.Event()
        self.running.set()
        self.start()

    def run(self):
        connection = Connection(self.port)
        try:
            for number in itertools.count():
                self.running.wait()
                connection.call("MSET", "number", number, "filler", "x" * 2000)
                self.times.append(time.monotonic())
        except OSError:
            pass

    def continue_for(self, seconds):
        before = len(self.times)
        time.sleep(seconds)
        wait_for("the load", lambda: len(self.times) > before)


def survive_faults(cluster, s3, archiver, load, outage_seconds):
    progress("kill -9 of the archiver")
    archiver.kill()
    load.continue_for(2)
    archiver = start_archiver(cluster, "--base-interval", "10s")
    await_archive(cluster)
    progress("kill -9 of the leader")
    leader = cluster.leader()
    cluster.stop(leader)
    load.continue_for(2)
    cluster.start_initial_member(leader)
    await_archive(cluster)
    progress(f"{outage_seconds} s without S3")
    s3.stop()
    load.continue_for(outage_seconds)
    if outage_seconds > 60:
        doctor = subprocess.run(["pontoon", "doctor"], capture_output=True, text=True).stdout
        assert "behind: start the archiver" in doctor, doctor
    s3.start()
    await_archive(cluster)
    wait_for("a second base", lambda: cluster.log("archiver").count("base backup stored") > 1)
    return archiver


def lose_everything(cluster, archiver, load, loss_seconds_max):
    progress("all servers, their disks and the archiver are gone")
    load.running.clear()
    cluster.check_replicas()
    load.running.set()
    load.continue_for(5)
    victims = [archiver, *cluster.processes.values()]
    for process in victims:
        process.kill()
    lost_at = time.monotonic()
    for server in cluster.servers():
        cluster.stop(server)
        shutil.rmtree(cluster.directory / str(server))
    verified = pontoon("verify", URL)
    assert "the replay matches the base" in verified and "has a gap" not in cluster.log("archiver"), verified
    progress(verified.splitlines()[-1])
    pontoon("restore", URL, "--data", cluster.directory / "1")
    cluster.start(1)
    missing = load.times[int(eventually(lambda: cluster.call(1, "GET", "number"))) + 1 :]
    seconds = lost_at - missing[0] if missing else 0
    progress(f"{len(missing)} of {len(load.times)} acknowledged writes are missing: the last {seconds:.1f} s")
    assert seconds <= loss_seconds_max


def delete_old_objects(cluster):
    """The restored cluster gets its own archive at the same URL."""
    new = ["--cluster-id", cluster.info(1)["raft_cluster_id"]]
    archiver = cluster.spawn("second", ["pontoon", "archive", URL, "--retention", "2s", "--base-interval", "1s"])
    wait_for("retention", lambda: cluster.call(1, "INCR", "visits") and cluster.log("second").count("deleted expired objects") > 1)
    archiver.terminate()
    assert archiver.wait() == 0
    assert "choose one of the archived clusters" in pontoon("verify", URL, code=1)
    assert cluster.log("second").split("base backup stored entry=")[1].split()[0] + ")" not in pontoon("history", URL, *new)


@pytest.mark.tools("minio")
@both_forms(long=pytest.mark.release)
def test_archive(new_cluster, short):
    archive_and_restore(new_cluster, "minio", short)


@pytest.mark.nightly
@pytest.mark.parametrize("store", [pytest.param(store, marks=pytest.mark.tools(store)) for store in ("seaweedfs", "garage")])
def test_other_stores(new_cluster, store):
    archive_and_restore(new_cluster, store, short=True)


def archive_and_restore(new_cluster, store, short):
    # During the long outage, fast servers trim log entries, which then survive only in the spool.
    cluster = new_cluster(*PATIENT, "--snapshot-log-bytes", "64MiB" if short else "4MiB")
    s3 = S3(cluster, store, cluster.port + 500)
    cluster.bootstrap()
    cluster.start_proxy("--wait-for-majority")
    os.chdir(cluster.directory)
    os.environ["PONTOON_SERVERS"] = cluster.addresses()
    refuse_bad_settings()
    back_up_once(cluster)
    archiver = start_archiver(cluster)
    cluster.await_log("archiver", "base backup stored")
    undo_mistake(cluster)
    load = Load(cluster.port)
    archiver = survive_faults(cluster, s3, archiver, load, outage_seconds=5 if short else 120)
    lose_everything(cluster, archiver, load, loss_seconds_max=30 if short else 3)
    delete_old_objects(cluster)
