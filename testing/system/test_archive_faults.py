"""Archives a cluster through disk rollbacks, forks, splits and clock jumps, and then corrupts the bucket.

1. A restore either fails or matches the cluster at the entry that it reports. It warns if that's earlier than requested.
2. While the bucket is intact, every moment can be restored, except between a fork and the next base backup.

The seed determines the steps, but not their timing.
"""

import collections
import dataclasses
import datetime
import glob
import itertools
import os
import random
import re
import shutil
import subprocess
import time

import pytest

from cluster import PATIENT, eventually, progress, wait_for
from faulty_bucket import URL, FaultyBucket
from harness import both_forms

pytestmark = pytest.mark.tools("faketime")

# Server 1 has both keys until the split, which gives the second one to server 2.
KEYS, SHARDS, RESTORED = ["{b}", "{a}"], {1: 0, 2: 8192}, 3
DAY = 86_400

# A key's value after a write, whose log entry is after `after` and at most `until`.
Write = collections.namedtuple("Write", "value after until")
Name = collections.namedtuple("Name", "timeline kind unix_ms bytes")


@dataclasses.dataclass
class Moment:
    unix_ms: int
    values: dict
    is_promised: bool
    # If the clock was wrong, a restore can't tell which shards existed yet, so it needs `--shard`.
    flags: list


class Run:
    def __init__(self, cluster, bucket):
        self.cluster, self.bucket, self.random, self.numbers = cluster, bucket, random.Random(0), itertools.count()
        # Each key's writes in the current history. `histories` also includes the abandoned ones.
        self.history = {key: [Write(None, 0, 0)] for key in KEYS}
        self.histories, self.snapshots, self.moments = [self.history], [], []
        self.archiver, self.is_forked = None, False
        self.flags = []
        (library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        cluster.environment.update(LD_PRELOAD=library, FAKETIME_TIMESTAMP_FILE=str(cluster.directory / "clock"))
        cluster.environment.update(FAKETIME_CACHE_DURATION="1", DONT_FAKE_MONOTONIC="1")
        self.set_clock(0)
        self.start([1])

    def pontoon(self, *words):
        command = [self.cluster.binary, *map(str, words)]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900)
        assert done.returncode in (0, 1), done.stdout
        return done.returncode == 0, done.stdout

    def start(self, servers):
        for server in servers:
            self.cluster.start(server)
        for server in servers:
            eventually(lambda: self.cluster.call(server, "DBSIZE"))

    def stop(self):
        servers = self.cluster.servers()
        for server in servers:
            self.cluster.stop(server)
        return servers

    def set_clock(self, ahead):
        self.ahead = ahead
        (self.cluster.directory / "next").write_text(f"{ahead:+}")
        os.rename(self.cluster.directory / "next", self.cluster.directory / "clock")

    def times_ms(self):
        """Returns each shard's current time, as recorded in a new log entry."""
        script = "redis.call('PUBLISH', 'time', '') local t = redis.call('TIME') return t[1] * 1000 + t[2] / 1000"
        return [int(eventually(lambda: self.cluster.call(server, "EVAL", script, 0))) for server in self.cluster.servers()]

    def await_clocks(self):
        wait_for("the clocks", lambda: all(abs(ms / 1000 - time.time() - self.ahead) < 600 for ms in self.times_ms()))

    def values(self):
        return {key: writes[-1].value for key, writes in self.history.items()}

    def write(self):
        """Writes to both keys, and records the resulting moment."""
        for key, server in zip(KEYS, [1, max(self.cluster.servers())]):
            for _ in range(self.random.choice([1, 3, 40])):
                after, text = int(self.cluster.info(server)["raft_applied_index"]), b"%d," % next(self.numbers)
                self.cluster.call(server, "APPEND", key, text)
                until = int(self.cluster.info(server)["raft_last_index"])
                self.history[key].append(Write((self.values()[key] or b"") + text, after, until))
        unix_ms = max(self.times_ms())
        wait_for("a later time", lambda: min(self.times_ms()) > unix_ms)
        flags = ["--shard", 0] if self.ahead and self.cluster.servers() == [1] else []
        self.moments.append(Moment(unix_ms, self.values(), not self.is_forked, flags))

    def start_archiver(self):
        command = [self.cluster.binary, "archive", URL, "--servers", self.cluster.address(1), *self.flags]
        self.archiver = self.archiver or self.cluster.spawn("archiver", command, env=self.cluster.environment)

    def kill_archiver(self):
        if self.archiver:
            self.archiver.kill()
            self.archiver.wait()
        self.archiver = None

    def catch_up(self):
        """Waits until the newest timeline of each shard has a base backup and all writes."""

        def has_all(server, unix_ms):
            paths = [re.split("[/_]", name) for name in self.bucket.names(f"/{SHARDS[server]}/")]
            names = [Name(path[4], path[3], int(path[7]), int(path[-2])) for path in paths]
            names = [name for name in names if name.timeline == max(names).timeline]
            has_base = any(name.kind == "base" and name.bytes for name in names)
            return has_base and any(0 <= name.unix_ms - unix_ms < 600_000 for name in names)

        self.start_archiver()
        for server, unix_ms in zip(self.cluster.servers(), self.times_ms()):
            wait_for("the archive", lambda: has_all(server, unix_ms))
        self.is_forked = False

    def take_snapshot(self):
        servers, directory = self.stop(), self.cluster.directory / f"snapshot-{len(self.snapshots)}"
        for server in servers:
            shutil.copytree(self.cluster.directory / str(server), directory / str(server))
        self.snapshots.append((directory, servers, {key: [*writes] for key, writes in self.history.items()}))
        self.start(servers)

    def roll_back(self):
        """Rolls all disks back to a random snapshot, which may belong to an abandoned history."""
        directory, servers, history = self.random.choice(self.snapshots)
        self.take_snapshot()
        self.catch_up()
        if self.random.random() < 0.5:
            self.kill_archiver()
        last_index = lambda: int(self.cluster.info(1)["raft_last_index"])
        archived = last_index()
        for server in self.stop():
            shutil.rmtree(self.cluster.directory / str(server))
        shutil.copytree(directory, self.cluster.directory, dirs_exist_ok=True)
        self.history, self.is_forked = {key: [*writes] for key, writes in history.items()}, True
        self.histories.append(self.history)
        self.start(servers)
        # Once the new log is longer than the archived one, it looks like a continuation.
        if self.random.random() < 0.7:
            while last_index() <= archived:
                self.cluster.call(1, "INCR", "{b}filler")

    def split(self):
        if self.cluster.servers() == [1]:
            if self.random.random() < 0.7:
                self.kill_archiver()
            self.cluster.split([2])
            eventually(lambda: self.cluster.call(2, "GET", KEYS[1]))

    def jump(self):
        """Sets the clocks weeks ahead for a while, sometimes across a restart."""
        stopped = self.stop() if self.random.random() < 0.5 else []
        self.set_clock((30 + len(self.moments)) * DAY)
        self.start(stopped)
        self.await_clocks()
        self.write()
        if self.archiver:
            self.catch_up()
        self.set_clock(0)
        is_right = lambda: max(self.times_ms()) / 1000 < time.time() + DAY
        wait_for("the reset", lambda: self.pontoon("reset-clock", "--servers", self.cluster.address(1)) and is_right())

    def corrupt(self):
        bucket = self.bucket
        names = bucket.names(self.random.choice(["/log/", "/log/", "/base/", ""])) or bucket.names()
        name, kind = self.random.choice(names), self.random.choice(["lost", "cut", "stale", "ghost", "unlisted", "short"])
        progress(f"  {kind}: {name}")
        size = len(bucket.objects[name])
        if kind == "lost":
            del bucket.objects[name]
        elif kind == "cut":
            bucket.objects[name] = bucket.objects[name][: size // 2]
        elif kind == "stale":
            bucket.objects[name] = bucket.objects[self.random.choice(names)].ljust(size)[:size]
        elif kind == "ghost":
            bucket.ghosts.add(name)
        elif kind == "unlisted":
            bucket.unlisted.add(name)
        else:
            bucket.unlisted |= {other for other in bucket.names() if other.split("/")[-1] >= name.split("/")[-1]}

    def check(self, moment=None, is_corrupt=False):
        """Restores a moment, or the newest one, and checks both rules. Returns whether the restore succeeded."""
        data, flags = self.cluster.directory / "restored", []
        shutil.rmtree(data, ignore_errors=True)
        if moment:
            until = datetime.datetime(1970, 1, 1) + datetime.timedelta(milliseconds=moment.unix_ms)
            flags = ["--until", until.isoformat() + "Z", *moment.flags]
        is_restored, text = self.pontoon("restore", URL, "--data", data, *flags)
        is_promised, context = not is_corrupt and (not moment or moment.is_promised), f"{flags}:\n{text}"
        assert is_restored or not is_promised, f"rule 2: the restore was refused: {context}"
        if not is_restored:
            return False
        directories, wanted = sorted(data.glob("shard-*")) or [data], moment.values if moment else self.values()
        entries = re.findall(r"restored the cluster .* \(log entry (\d+)\)", text)
        # If the moment isn't archived, `--shard` may restore a state from after the split.
        is_split = len(directories) > 1 or not is_promised and "--shard" in flags and "has slots" in text
        for number, (directory, entry) in enumerate(zip(directories, map(int, entries), strict=True)):
            for key, value in self.read(directory, [KEYS[number]] if is_split else KEYS).items():
                assert self.has_occurred(key, value, entry), f"rule 1: {key} wasn't {value} at that entry: {context}"
                assert value == wanted[key] or not is_promised, f"rule 2: {key} is {value}, not {wanted[key]}: {context}"
                is_warned = re.search("later writes may be missing|jumped over", text)
                assert value == wanted[key] or is_warned, f"rule 1: {key} is stale without a warning: {context}"
        return True

    def has_occurred(self, key, value, entry):
        never = Write(None, 0, float("inf"))
        pairs = (pair for history in self.histories for pair in itertools.pairwise([*history[key], never]))
        return any(write.value == value and write.after < entry < later.until for write, later in pairs)

    def read(self, directory, keys):
        place = directory.rename(self.cluster.directory / str(RESTORED))
        self.start([RESTORED])
        values = {key: self.cluster.call(RESTORED, "GET", key) for key in keys}
        self.cluster.stop(RESTORED)
        shutil.rmtree(place)
        return values


@pytest.fixture
def run(new_cluster, teardown):
    # The bucket comes first, so that the cluster inherits its environment variables.
    bucket, cluster = teardown.enter_context(FaultyBucket()), new_cluster(*PATIENT)
    cluster.skip_digests("each shard has only one server")
    return Run(cluster, bucket)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(1, 21))
def test_random_faults(run, seed):
    run.random.seed(seed)
    run.flags = ["--retention", "7d", "--base-interval", run.random.choice(["4s", "1d"])]
    run.catch_up()
    run.take_snapshot()
    steps = [run.roll_back, run.split, run.jump, run.bucket.age, run.kill_archiver, run.catch_up]
    steps += run.random.choices([*steps, run.take_snapshot, run.start_archiver], k=4)
    run.random.shuffle(steps)
    for step in steps:
        run.write()
        progress(f"  {step.__name__}")
        step()
    run.write()
    run.catch_up()
    run.kill_archiver()
    run.stop()
    restores = [run.check(moment) for moment in [None, *run.moments]]
    objects = dict(run.bucket.objects)
    for _ in range(6):
        run.bucket.objects, run.bucket.unlisted, run.bucket.ghosts = dict(objects), set(), set()
        for _ in range(run.random.randint(1, 3)):
            run.corrupt()
        restores += [run.check(moment, is_corrupt=True) for moment in [None, *run.random.sample(run.moments, 2)]]
    progress(f"  {sum(restores)} restores, {restores.count(False)} refusals")


@both_forms()
def test_restore_survives_an_outage(run, short):
    run.catch_up()
    run.write()
    run.catch_up()
    run.kill_archiver()
    run.bucket.age()
    times, served = [], []

    def on_read(name):
        times.append(time.monotonic())
        return times[-1] < times[0] + (10 if short else 300) or served.append(name)

    run.bucket.on_read = on_read
    run.check()
    assert len(served) == len(set(served)) > 1, "each object must be read exactly once"


@both_forms()
def test_upload_survives_throttling(run, short):
    for key in range(17):
        run.cluster.call(1, "SET", key, os.urandom(1 << 20))
    refused, backup = collections.defaultdict(list), ["backup", URL, "--servers", run.cluster.address(1)]

    def throttle(method, target):
        """Outlasts the library's five attempts at every request, and in the long form ten minutes at one part."""
        times = refused[method, target]
        times.append(time.monotonic())
        is_held = not short and "partNumber=2" in target and times[-1] < times[0] + 600
        return (503, "SlowDown") if len(times) <= 5 or is_held else None

    run.bucket.refusal = throttle
    is_stored, text = run.pontoon(*backup)
    assert is_stored and "throttling" in text, text
    (run.cluster.directory / "stored").write_bytes(run.bucket.objects["orders"])
    assert run.pontoon("verify", run.cluster.directory / "stored")[0]

    run.bucket.refusal = lambda method, _: method == "PUT" and (400, "EntityTooLarge")
    is_stored, text = run.pontoon(*backup)
    assert not is_stored and "EntityTooLarge" in text and "retrying" not in text, text


def test_an_error_inside_a_success_is_retried_only_if_it_is_temporary(run):
    for key in range(17):
        run.cluster.call(1, "SET", key, os.urandom(1 << 20))
    backup = ["backup", URL, "--servers", run.cluster.address(1)]

    def fail_completions(code, count):
        codes = [code] * count
        run.bucket.refusal = lambda method, target: method == "POST" and "uploadId" in target and codes and (200, codes.pop())

    fail_completions("InvalidPart", 1)
    is_stored, text = run.pontoon(*backup)
    assert not is_stored and "InvalidPart" in text and "retrying" not in text, text
    # The library makes five attempts by itself.
    fail_completions("InternalError", 5)
    is_stored, text = run.pontoon(*backup)
    assert is_stored and "retrying" in text, text


def test_retention_skips_cold_storage_and_reports_failures(run):
    def refuse_cold(is_cold):
        return lambda method, target: method == "GET" and "/base/" in target and is_cold(target) and (403, "InvalidObjectState")

    def is_failing():
        return run.times_ms() and "failing-retention" in str(run.cluster.call(1, "PONTOON", "DOCTOR"))

    run.flags = ["--retention", "4s", "--base-interval", "1s"]
    all_but_the_newest = refuse_cold(lambda target: not target.endswith(run.bucket.names("/base/")[-1]))
    for refusal, advice in [
        (refuse_cold(lambda _: True), "cold storage"),
        (lambda method, _: method == "POST" and (501, "NotImplemented"), "AWS_DISABLE_BULK_DELETE"),
    ]:
        run.bucket.refusal = refusal
        run.catch_up()
        wait_for("the problem", is_failing)
        assert advice in run.cluster.log("archiver")
        oldest = run.bucket.names("/base/")[0]
        run.bucket.refusal = all_but_the_newest
        wait_for("retention", lambda: not is_failing() and oldest not in run.bucket.objects)


def test_verify_tolerates_expiring_objects(run):
    run.flags = ["--retention", "3s", "--base-interval", "2s"]
    run.catch_up()
    run.write()
    run.catch_up()
    held = []

    def on_read(name):
        if "/log/" in name and not held:
            held.append(name)
            wait_for("retention", lambda: run.times_ms() and name not in run.bucket.objects)

    run.bucket.on_read = on_read
    is_intact, text = run.pontoon("verify", URL)
    assert is_intact and held[0] not in run.bucket.objects, text


def test_doctor_reports_an_unlistable_archive(run):
    run.flags = ["--retention", "7d", "--base-interval", "1d"]
    run.bucket.lists_directories = False
    run.start_archiver()
    wait_for("the doctor", lambda: "has a gap" in str(run.cluster.call(1, "PONTOON", "DOCTOR")))
    assert "base backup stored" not in run.cluster.log("archiver")
