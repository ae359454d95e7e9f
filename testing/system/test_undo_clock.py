"""Checks that `pontoon undo` and `history` select the right writes, and restore the right TTLs, after the clock is corrected."""

import datetime
import glob
import os
import time

import pytest
from cluster import PATIENT, Connection, run, wait_for

pytestmark = pytest.mark.tools("faketime")

HOUR = 3600


class Scene:
    """One server whose clock can be set, and an archiver."""

    def __init__(self, cluster):
        self.cluster, self.archive = cluster, cluster.directory / "archive"
        self.servers = ["--servers", cluster.address(1)]
        self.write_clock(0)
        (library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        faked = {"LD_PRELOAD": library, "FAKETIME_TIMESTAMP_FILE": str(cluster.directory / "clock")}
        cluster.start(1, env={**faked, "FAKETIME_CACHE_DURATION": "1", "DONT_FAKE_MONOTONIC": "1"})
        cluster.run("wait")
        self.call = Connection(cluster.port + 1).call
        cluster.spawn("archiver", [cluster.binary, "archive", self.archive, "--upload-interval", "100ms", *self.servers])
        cluster.await_log("archiver", "base backup stored")

    def write_clock(self, ahead):
        (self.cluster.directory / "next").write_text(f"{ahead:+}")
        os.rename(self.cluster.directory / "next", self.cluster.directory / "clock")

    def set_clock(self, ahead):
        self.write_clock(ahead)
        wait_for("the correction", lambda: abs(self.seconds() - time.time() - ahead) < HOUR / 2)

    def seconds(self):
        seconds, microseconds = map(int, self.call("TIME"))
        return seconds + microseconds / 1e6

    def now(self):
        """Returns a time after all writes so far, and before all later ones."""
        seconds = self.seconds() + 0.3
        wait_for("the clock", lambda: self.seconds() > seconds + 0.3)
        return datetime.datetime.fromtimestamp(seconds, datetime.UTC).isoformat(timespec="milliseconds")

    def undo(self, since, *flags):
        return [self.cluster.binary, "undo", self.archive, "--since", since, "--apply", "--wait", "5m", *flags, *self.servers]

    def write_expiring(self, prefix):
        """Writes a key of each shape that has a time in it."""
        self.call("SET", f"{prefix}:string", "x", "EX", 1800)
        for name, value in ("small", "x"), ("large", "x" * 200_000):
            self.call("HSET", f"{prefix}:{name}", "kept", value, "field", 1)
            self.call("HEXPIRE", f"{prefix}:{name}", 900, "FIELDS", 1, "field")
            self.call("EXPIRE", f"{prefix}:{name}", 1800)

    def check_expiring(self, prefix, twin):
        for name in "string", "small", "large":
            expiry, expected = (int(self.call("EXPIRETIME", f"{one}:{name}")) for one in (prefix, twin))
            assert expected > 0 and abs(expiry - expected) < 60, name
        for name in "small", "large":
            expiry, expected = (int(self.call("HEXPIRETIME", f"{one}:{name}", "FIELDS", 1, "field")[0]) for one in (prefix, twin))
            assert expected > 0 and abs(expiry - expected) < 60, name


def test_undo_after_a_jump_and_its_repair(new_cluster):
    scene = Scene(new_cluster(*PATIENT))
    for prefix in "twin", "early":
        scene.write_expiring(prefix)
    since = scene.now()
    scene.call("DEL", "early:string", "early:small", "early:large")
    scene.set_clock(HOUR)
    run(*scene.undo(since))
    scene.check_expiring("early", "twin")

    scene.write_expiring("late")
    since = scene.now()
    scene.call("UNLINK", "late:string", "late:small", "late:large")
    scene.call("SET", "order", "paid")
    scene.set_clock(0)
    run(*scene.undo(since, "--command", "unlink"))
    scene.check_expiring("late", "twin")

    since = scene.now()
    scene.call("SET", "junk", 1)
    run(*scene.undo(since))
    assert (scene.call("GET", "order"), scene.call("EXISTS", "junk")) == (b"paid", b"0")
    for flags in [], ["--key", "*"]:
        history = run(scene.cluster.binary, "history", scene.archive, "--since", since, *flags)
        assert "junk" in history and "order" not in history
