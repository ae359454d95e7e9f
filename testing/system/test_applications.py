"""Runs real applications in the recommended layout, where each process has its own proxy.

The tests cover BullMQ, RQ, Celery, Sidekiq, Django's cache, Django Channels, socket.io, huey and redis-om.
"""

import collections
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import SERVERS, client_command, progress, run_client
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
