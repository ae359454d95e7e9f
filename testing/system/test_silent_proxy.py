"""A server soon gives up on a proxy whose machine is silent, and that costs a living proxy's clients nothing."""

import signal
import time

import pytest

from cluster import PATIENT, SERVERS, Connection, encode, wait_for
from faults import APPLICATION, ClusterOnMachines, Network

pytestmark = pytest.mark.in_memory

# Far less than the 90 s that a direct client's keepalive takes, with room for a busy machine.
SILENCE_SECONDS_MAX = 30
# Longer than the server tolerates a full socket.
FROZEN_SECONDS = 5


class Scene:
    """A proxy with one client, and a direct connection to the leader, which the proxy uses too."""

    def __init__(self, new_cluster):
        self.network = Network()
        cluster = new_cluster(*PATIENT, kind=lambda *arguments: ClusterOnMachines(self.network, *arguments))
        cluster.bootstrap()
        self.proxy = cluster.start_proxy(*PATIENT)
        host, port = cluster.endpoint(cluster.leader())
        self.client, self.direct = Connection(cluster.port), Connection(port, host)

    def await_clients(self, kind, count):
        line = f"{kind}_clients:{count}\r\n".encode()
        wait_for(f"{count} {kind} clients", lambda: line in self.direct.call("INFO", "clients"), SILENCE_SECONDS_MAX)

    def lose_packets(self, condition=""):
        for server in SERVERS:
            self.network.lose(APPLICATION, server, f"tcp sport != {self.direct.socket.getsockname()[1]} {condition}")


@pytest.fixture
def scene(new_cluster):
    return Scene(new_cluster)


def test_no_job_is_popped_for_a_silent_proxy(scene):
    scene.client.socket.sendall(encode(["BRPOP", "jobs", 0]))
    scene.await_clients("blocked", 1)
    scene.lose_packets()
    scene.await_clients("blocked", 0)
    scene.direct.call("LPUSH", "jobs", "job")
    assert scene.direct.call("LLEN", "jobs") == b"1"
    for server in SERVERS:
        scene.network.heal(server)
    assert scene.client.read() == [b"jobs", b"job"]


def test_a_subscriber_outlasts_a_proxy_that_stops_reading(scene):
    scene.client.call("SUBSCRIBE", "news")
    scene.proxy.send_signal(signal.SIGSTOP)
    messages = [b"%d" % number * 100_000 for number in range(10)]
    for message in messages:
        scene.direct.call("PUBLISH", "news", message)
    time.sleep(FROZEN_SECONDS)
    scene.proxy.send_signal(signal.SIGCONT)
    assert [scene.client.read()[2] for _ in messages] == messages


def test_a_lossy_link_loses_and_repeats_no_write(scene):
    scene.lose_packets("numgen inc mod 10 == 0")
    assert [int(scene.client.call("INCR", "count")) for _ in range(50)] == list(range(1, 51))
