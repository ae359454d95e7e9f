"""Runs real applications in the recommended layout, where each process has its own proxy.

The tests cover BullMQ, RQ, Celery, Sidekiq, Django's cache, Django Channels, socket.io, express-session, huey and redis-om.
"""

import collections
import contextlib
import os
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import SERVERS, Connection, client_command, eventually, progress, run_client
from faults import APPLICATION
from harness import both_forms
from layout import FOLLOWER, LEADER, Layout

pytestmark = pytest.mark.in_memory

# For each script: its tool, and the zone of each proxy that it needs.
WITH_KILLS = {
    "django_cache.py": ("python-applications", [FOLLOWER]),
    "bullmq.js": ("node-applications", SERVERS),
    "sidekiq_jobs.rb": ("sidekiq", [FOLLOWER, LEADER]),
    "rq_jobs.py": ("python-applications", SERVERS),
    "celery_tasks.py": ("python-applications", [FOLLOWER, LEADER]),
}
# A silent server's subscribers are counted for this long, as `SUBSCRIPTION_LEASE_MS` defines.
LEASE_SECONDS = 6
ANSWERED = "fetchSockets: answered"
FAILOVERS = int(os.environ.get("PONTOON_CI_FAILOVERS", 20))


@pytest.fixture
def layout(new_cluster):
    layout = new_cluster(kind=Layout)
    layout.begin()
    return layout


@pytest.mark.tools("node-applications")
@both_forms(long=[pytest.mark.release, pytest.mark.tools(*(tool for tool, _ in WITH_KILLS.values()))])
def test_applications(layout, short):
    """Each server is killed in turn. No call may fail, and each job must run exactly once."""
    # On a busy machine, a proxy may never find its zone.
    add_proxies = (lambda *zones: [*map(layout.add_proxy, zones)]) if short else layout.add_proxies
    run_client("node-applications", "socket_io.js", *add_proxies(*SERVERS))
    if not short:
        run_client("python-applications", "expiring_fields.py", *add_proxies(FOLLOWER))
    with ThreadPoolExecutor(1) as background:
        for script in ["bullmq.js"] if short else WITH_KILLS:
            tool, zones = WITH_KILLS[script]
            ports = add_proxies(*zones)
            kills = background.submit(layout.kill_each_in_turn)
            run_client(tool, script, *ports)
            kills.result()


def celery_results(layout, scenario):
    """Returns the arguments for a client whose worker is closer to the leader, and so most likely to win a race."""
    return "python-applications", "celery_results.py", *layout.add_proxies(FOLLOWER, LEADER), scenario


@pytest.mark.nightly
@pytest.mark.tools("python-applications")
@pytest.mark.parametrize("scenario", ["groups", "unawaited"])
def test_celery_results(layout, scenario):
    run_client(*celery_results(layout, scenario))


@pytest.mark.nightly
@pytest.mark.tools("python-applications")
def test_celery_groups_with_kills(layout):
    client, kills = layout.spawn("celery", client_command(*celery_results(layout, "groups"))), 0
    layout.await_log("celery", "the worker is ready")
    while client.poll() is None:
        layout.kill(layout.leader())
        kills += 1
        layout.run("wait")
        time.sleep(1)
    progress(f"{layout.log('celery')}killed {kills} leaders")
    assert client.returncode == 0
    assert kills >= 3, "the groups returned too soon to meet several failovers"


@contextlib.contextmanager
def killed(layout, server):
    layout.stop(server)
    yield
    layout.start_initial_member(server)


@contextlib.contextmanager
def cut_off(layout, server):
    layout.machines.cut(server)
    yield
    layout.machines.heal(server)


@pytest.mark.nightly
@pytest.mark.tools("python-applications")
@pytest.mark.parametrize("fault", [killed, Layout.frozen, cut_off], ids=["killed", "hung", "cut_off"])
def test_celery_get_in_failovers(layout, fault):
    """The caller's proxy has to leave the old leader, whereas the worker's proxy is already on a survivor."""
    for number in range(FAILOVERS):
        leader, name = layout.leader(), f"celery-{number}"
        # A proxy avoids a server that has failed, so each failover needs new ones.
        ports = layout.add_proxy(APPLICATION), *layout.add_proxies(leader % len(SERVERS) + 1)
        proxies = layout.children[-2:]
        command = client_command("python-applications", "celery_results.py", *ports, "prompted")
        client = layout.spawn(name, command, stdin=subprocess.PIPE)
        layout.await_log(name, "the worker is ready")
        with fault(layout, leader):
            client.communicate(b"\n")
        assert client.returncode == 0, f"get failed in failover {number + 1}"
        for proxy in proxies:
            proxy.kill()
        layout.run("wait")
    progress(f"Celery: get returned in {FAILOVERS} of {FAILOVERS} failovers")


@pytest.mark.nightly
@pytest.mark.tools("express")
@pytest.mark.parametrize("proxies", [1, 2])
@pytest.mark.parametrize(("other_users", "browser_ms", "sync_ms"), [(0, 0, 2), (6, 3, 2), (6, 3, 10)])
def test_express_session(new_cluster, monkeypatch, proxies, other_users, browser_ms, sync_ms):
    """A redirect reaches another application server while the first one is still storing the login."""
    # The other tests run more network threads than a small machine has CPUs for.
    monkeypatch.delenv("PONTOON_NETWORK_THREADS")
    cluster = new_cluster("--fault-fsync-delay-ms", sync_ms)
    cluster.bootstrap()
    first = cluster.start_proxy()
    other = cluster.port + 10 * (proxies - 1)
    if proxies == 2:
        if [int(part) for part in re.findall(r"\d+", os.uname().release)] >= [6, 12]:
            assert re.search(r"se\.slice +: +100000\n", Path(f"/proc/{first.pid}/sched").read_text())
        cluster.spawn("other", [cluster.binary, "proxy", "--servers", cluster.addresses(), "--listen", f"127.0.0.1:{other}"])
        eventually(lambda: Connection(other).call("GET", "ready"))
    run_client("express", "express_session.js", cluster.port, other, other_users, browser_ms)


@pytest.mark.nightly
@pytest.mark.tools("python-applications")
@pytest.mark.parametrize("zone", [LEADER, FOLLOWER], ids=["leader", "follower"])
def test_channels(layout, zone):
    run_client("python-applications", "channels_groups.py", *layout.add_proxies(zone))


@pytest.mark.nightly
@pytest.mark.tools("node-applications")
@pytest.mark.parametrize("victim", [LEADER, FOLLOWER], ids=["leader", "follower"])
# The client makes ten calls per second. After a crash, a leader may have to be elected first.
@pytest.mark.parametrize(("how", "failures_max"), [(signal.SIGTERM, 5), (signal.SIGKILL, 20)], ids=["stop", "kill"])
def test_socket_io(layout, victim, how, failures_max):
    """`fetchSockets` awaits an answer from every counted subscriber, so it fails while a moved one is counted twice."""
    until = layout.directory / "until"
    command = client_command("node-applications", "socket_io.js", *layout.add_proxies(*SERVERS))
    client = layout.spawn("socket.io", command, env={**layout.environment, "PONTOON_CI_UNTIL": until})
    layout.await_log("socket.io", ANSWERED)
    assert layout.leader() == LEADER and layout.info(victim, "clients")["pubsub_clients"] == "1"
    layout.stop(victim, how)
    time.sleep(LEASE_SECONDS + 1)
    until.touch()
    assert client.wait() == 0
    outcomes = collections.Counter(line for line in layout.log("socket.io").splitlines() if line.startswith("fetchSockets:"))
    progress(dict(outcomes))
    assert outcomes.total() - outcomes[ANSWERED] <= failures_max
    assert outcomes.total() >= 10 * LEASE_SECONDS, "too few calls were made"
