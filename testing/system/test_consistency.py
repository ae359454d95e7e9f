"""With default settings, the background checks find a difference and a flipped bit in 100 MB of data within five minutes."""

import os
import time
from pathlib import Path

import pytest

from cluster import SERVERS, progress, wait_for

TEXT = b"Operation against a key holding the wrong kind"
FILL = "for i = 1, 5000 do redis.call('SET', ARGV[1] .. ':' .. i, redis.sha1hex(ARGV[1] .. i):rep(5)) end"


@pytest.mark.nightly
def test_detection_time(new_cluster):
    cluster = new_cluster("--request-timeout", "1m")
    cluster.skip_digests("a difference is planted")
    cluster.plants_difference = True
    usual, changed = cluster.binary, cluster.directory / "pontoon"
    changed.write_bytes(Path(usual).read_bytes().replace(TEXT, TEXT.lower()))
    changed.chmod(0o755)
    for server in SERVERS:
        cluster.binary = changed if server == 2 else usual
        cluster.start_initial_member(server)
    cluster.run("wait")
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
    cluster.call(1, "EVAL", "redis.call('SET', 'planted', redis.pcall('LLEN', '0:1').err)", 0)
    await_stop(2, "has diverged")

    table = max((cluster.directory / "3").rglob("tables/*"), key=os.path.getsize)
    with open(table, "r+b") as file:
        middle = table.stat().st_size // 2
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, middle)[0] ^ 1]), middle)
    await_stop(3, "is corrupt")
