"""The background checks find differences and flipped bits, and the runbook ends a mismatch."""

import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from cluster import SERVERS, progress, run, wait_for

TEXT = b"Operation against a key holding the wrong kind"
FILL = "for i = 1, 5000 do redis.call('SET', ARGV[1] .. ':' .. i, redis.sha1hex(ARGV[1] .. i):rep(5)) end"


def start_with_bug(cluster, faulty):
    """Starts three servers. On the faulty ones, an error text has a changed letter."""
    cluster.plants_difference = True
    usual, changed = cluster.binary, cluster.directory / "pontoon"
    changed.write_bytes(Path(usual).read_bytes().replace(TEXT, TEXT.lower()))
    changed.chmod(0o755)
    for server in SERVERS:
        cluster.binary = changed if server in faulty else usual
        cluster.start_initial_member(server)
    cluster.binary = usual
    cluster.run("wait")


def plant(cluster):
    cluster.call(1, "EVAL", "redis.call('SET', 'planted', 1) redis.call('SET', 'planted', redis.pcall('LLEN', 'planted').err)", 0)


def test_runbook_with_a_correct_minority(cluster):
    start_with_bug(cluster, faulty=[1, 2])
    cluster.run("transfer-leader", 3)
    plant(cluster)
    cluster.await_log(3, "data differs from a quorum's")
    cluster.leader(among=[1, 2])
    cluster.stop(3)
    cluster.start_initial_member(3)
    cluster.run("wait", "--safe-to-stop")

    command = [cluster.binary, "mismatch", "--servers", cluster.addresses(), "--timeout", "1m"]
    listed = subprocess.run(command, capture_output=True, env=cluster.environment)
    assert listed.returncode == 1 and b'key "planted"' in listed.stdout, listed
    assert b'server 3: "WRONGTYPE ' + TEXT in listed.stdout and b'servers 1 and 2: "WRONGTYPE ' + TEXT.lower() in listed.stdout
    run(cluster.binary, "backup", cluster.directory / "suspect.backup", "--servers", cluster.address(3), env=cluster.environment)

    cluster.run("mismatch", "--trust", 3)
    for server in [1, 2]:
        cluster.stop(server)
        shutil.rmtree(cluster.directory / str(server))
        cluster.join(server)
        cluster.await_voters(gone=str(server).encode())
        cluster.run("wait", "--safe-to-stop")
    cluster.run("wait")
    assert "no keys differ" in cluster.run("mismatch")
    for server in SERVERS:
        assert TEXT in cluster.call(server, "GET", "planted")


@pytest.mark.nightly
def test_detection_time(new_cluster):
    """With default settings, a difference and a flipped bit in 100 MB of data are each found within five minutes."""
    cluster = new_cluster("--request-timeout", "1m")
    cluster.skip_digests("a difference is planted")
    start_with_bug(cluster, faulty=[2])
    for batch in range(100):
        cluster.call(1, "EVAL", FILL, 0, batch)

    def await_stop(server, reason):
        began, process = time.monotonic(), cluster.processes.pop(server)
        wait_for(f"server {server} to stop", lambda: process.poll() is not None, 300)
        cluster.children.remove(process)
        assert reason in cluster.log(server)
        progress(f"{reason}: found after {time.monotonic() - began:.0f} s")

    # This flushes the data, so its files have settled by the time one of them is corrupted.
    cluster.call(3, "DEBUG", "DIGEST")
    plant(cluster)
    wait_for("the mismatch", lambda: "have diverged" in cluster.log(2), 300)

    table = max((cluster.directory / "3").rglob("tables/*"), key=os.path.getsize)
    with open(table, "r+b") as file:
        middle = table.stat().st_size // 2
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, middle)[0] ^ 1]), middle)
    await_stop(3, "is corrupt")
