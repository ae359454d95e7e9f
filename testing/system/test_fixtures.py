"""Checks that the fixtures notice crashes and divergence, and that isolation cleans up after a test."""

import os
import resource
import signal
import subprocess
from pathlib import Path

import pytest

from cluster import SERVERS
from isolation import isolated

pytestmark = pytest.mark.in_memory


def assert_fails(teardown, message):
    with pytest.raises(AssertionError, match=message):
        teardown.close()


@pytest.mark.parametrize("how", [signal.SIGABRT, signal.SIGKILL], ids=["abort", "kill"])
@pytest.mark.parametrize("launcher", ["bootstrap", "up"])
def test_a_crashed_follower_fails_the_test(cluster, teardown, launcher, how):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    getattr(cluster, launcher)()
    follower = cluster.leader() % 3 + 1
    os.kill(int(cluster.info(follower, "server")["process_id"]), how)
    assert_fails(teardown, f"{follower} (exited with status {-how}|died .killed by {how.name})")


def test_stopping_a_dead_process_does_not_excuse_it(cluster, teardown):
    cluster.start(1)
    proxy = cluster.start_proxy()
    archiver = cluster.spawn("archiver", ["pontoon", "archive", cluster.directory / "archive", "--servers", cluster.addresses()])
    for process in proxy, archiver:
        os.kill(process.pid, signal.SIGKILL)
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        process.kill()
    assert_fails(teardown, "proxy exited.*\n.*archiver exited")


def test_a_logged_panic_fails_the_test(cluster, teardown):
    cluster.spawn("worker", ["echo", "thread 'main' panicked at src/main.rs:1:1:"]).wait()
    assert_fails(teardown, "worker.log: panicked")


def test_diverged_replicas_fail_the_test(cluster, teardown, pontoon):
    """One server's binary has a different error message, which a script then stores."""
    patched = cluster.directory / "patched"
    patched.write_bytes(Path(pontoon).read_bytes().replace(b"the wrong kind of value", b"the wrong type of value"))
    patched.chmod(0o755)
    for server, binary in zip(SERVERS, [patched, pontoon, pontoon]):
        cluster.binary = binary
        cluster.start_initial_member(server)
    cluster.run("wait")
    cluster.call(2, "SADD", "set", "member")
    cluster.check_replicas()
    cluster.call(2, "EVAL", "redis.call('SADD', 'set', redis.pcall('GET', 'set').err)", 0)
    assert_fails(teardown, "diverged")


def test_a_comparison_is_never_skipped_silently(cluster):
    cluster.bootstrap()
    cluster.stop(1)
    for server in 2, 3:
        cluster.stop(server)
        with pytest.raises(AssertionError, match="left to compare"):
            cluster.check_final_state()
    cluster.skip_digests("all servers have been stopped")


def test_a_timeout_leaves_no_process_behind():
    with pytest.raises(AssertionError, match="more than 1 s"):
        isolated(lambda: subprocess.Popen(["sleep", "600"], start_new_session=True).wait(), 1)
    assert {int(path.name) for path in Path("/proc").glob("[0-9]*")} == {1, os.getpid()}
