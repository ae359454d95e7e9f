"""Checks that the benchmarks still work, using tiny datasets."""

import sys

import pytest

from cluster import PORT, ROOT, Connection, Programs, compiled, encode, eventually, run


@pytest.mark.tools("redis", "kvrocks", "node-applications", "network", "deployment", "python-clients", "node-clients")
@pytest.mark.nightly
def test_bench(pontoon):
    tables = "summary latency patterns proxy pipe zones followers background search disk cold steps failover"
    print(run(ROOT / "bench/run", "--short", "--pontoon", pontoon, *tables.split()))


@pytest.mark.parametrize("call", ["fsync", "fdatasync"])
def test_slow_syncs(call, tmp_path):
    """Each sync is delayed, and then performed: it fails on a pipe."""
    script = f"""
import os, sys, time
began = time.monotonic()
os.{call}(os.open(sys.argv[1], os.O_CREAT))
assert time.monotonic() - began >= 0.2
try:
    os.{call}(os.pipe()[1])
except OSError as error:
    print(error.strerror)"""
    launcher = compiled(ROOT / "bench/slow_syncs.c", "slow_syncs", "-O2")
    assert run(launcher, 200_000, sys.executable, "-c", script, tmp_path / "file") == "Invalid argument\n"


@pytest.mark.tools("redis")
def test_generator():
    def step(*lines):
        return [len(lines), b"".join(encode(line.split()) for line in lines).decode()]

    def generate(seconds, *lines, then=()):
        program = compiled(ROOT / "bench/generator.c", "generator", "-O2")
        return map(float, run(program, "127.0.0.1", PORT, 1, 4, "keep", 1000, *step(*lines), *then, input=f"{seconds}\n").split())

    with Programs() as programs:
        programs.spawn("redis", ["redis-server", "--port", PORT, "--dir", programs.directory])
        redis = eventually(lambda: Connection(PORT))
        redis.call("SELECT", 1)
        # This value takes several reads, and looks like error replies.
        redis.call("SET", "large", "-\r\n" * 200_000)
        lines = "SET __rand_1st__ 1", "GETDEL __rand_1st__", "INCR count", "MGET large missing"
        pipelines, *_, nulls = generate(0.1, "MULTI", *lines, "EXEC")
        assert pipelines == nulls == int(redis.call("GET", "count"))

        # Without replicas, `WAIT` lasts until its timeout.
        _, _, median_ms, _, _ = generate(0, "SET key value", "WAIT 1 100")
        assert median_ms >= 99

        with pytest.raises(AssertionError):
            generate(0, "PING", "INCR large")

        # Each step is a round trip, and the first random number lasts for all of them.
        *_, nulls = generate(0.1, "SET __client_n__:__rand_1st__ 1", then=step("GETDEL __client_n__:__rand_1st__"))
        assert nulls == 0

        redis.call("XGROUP", "CREATE", "jobs", "all", "$", "MKSTREAM")
        worker = step("XREADGROUP GROUP all __client_n__ COUNT 1 BLOCK 0 STREAMS jobs >") + step("XACK jobs all __entry_id__", "INCR done")
        jobs, *_ = generate(0.1, "XADD jobs * job 1", then=["workers", *worker])
        assert jobs == int(redis.call("XLEN", "jobs")) == int(redis.call("GET", "done"))
        assert redis.call("XPENDING", "jobs", "all", "-", "+", 1) == []
