"""Tests a standby that is 80 ms away, and follows the runbook in docs/operations/standby.md."""

import contextlib
import functools
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import time

import pytest

from cluster import PEER, SERVERS, Cluster, Connection, run, wait_for
from faults import ClusterOnMachines, Machines, Network, delay_disk, disk_variables, in_background

pytestmark = [pytest.mark.nightly, pytest.mark.in_memory]

ROUND_TRIP_SECONDS = 0.08
FSYNC_SECONDS = 0.002
LATENCY_RATIO_MAX = 1.1
LOST_SECONDS_MAX = 0.5
LOG_BYTES = 256 << 10
# The machines: the main region, the standby's region, and the main region after it has been rebuilt.
MAIN, FAR, REBUILT = 1, 2, 3
# Changes two keys, which must agree after a promotion.
WRITE = "return redis.call('RPUSH', KEYS[2], redis.call('INCR', KEYS[1]))"
# With two shards, these hash tags belong to different ones.
TAGS = ["{a}", "{b}"]


class Regions(ClusterOnMachines):
    """Each region is one machine. Servers 1 to 9 run in `MAIN`, 11 to 19 in `FAR`, and 21 to 29 in `REBUILT`."""

    def endpoint(self, server):
        return Machines.HOSTS[server // 10 + 1], self.port + server

    def spawn(self, name, command, **options):
        return Cluster.spawn(self, name, self.machines.on(name // 10 + 1, command) if isinstance(name, int) else command, **options)

    def health(self, server):
        return json.loads(self.call(server, "PONTOON", "HEALTH", "JSON"))

    def add_standby(self, server, contact):
        self.start(server, "--join", self.address(contact, PEER), "--standby")
        self.await_standby(contact)

    def await_standby(self, contact):
        committed = json.loads(self.call(contact, "PONTOON", "STATUS"))["commit_index"]

        def has_caught_up():
            health = self.health(contact)
            return health["commit_index"] >= committed and [(one["is_responsive"], one["lag_ms"]) for one in health["standbys"]] == [(True, 0)]

        wait_for("the standby to catch up", has_caught_up, 400)

    def doctor(self):
        return subprocess.run([self.binary, "doctor", "--json", "--servers", self.address(1)], capture_output=True, text=True).stdout

    def promote(self, standbys):
        """Makes a new cluster of the standbys, one for each shard. Returns a proxy for it."""
        for server in standbys:
            self.stop(server, signal.SIGTERM)
        self.environment["PONTOON_SECRET"] = os.urandom(16).hex()
        for server, slots in zip(standbys, ["0-8191", "8192-16383"]):
            data = self.directory / str(server)
            run(self.binary, "recover", data, "--accept-loss", *(["--slots", slots] if len(standbys) > 1 else []))
            self.start(server)
        for server in standbys:
            self.leader([server])
        if len(standbys) > 1:
            self.run("meet")
        return self.start_proxy()


@pytest.fixture
def network():
    network = Network()
    for region in MAIN, REBUILT:
        network.delay(region, FAR, ROUND_TRIP_SECONDS / 2)
    return network


def test_latency(new_cluster, network):
    """Alternates writes between a cluster with a standby and one without, so that noise affects both alike."""
    cluster, control = (new_cluster("--snapshot-log-bytes", LOG_BYTES, kind=functools.partial(Regions, network)) for _ in range(2))
    for each in cluster, control:
        for server in SERVERS:
            delay_disk(each, server, "log-syncs", FSYNC_SECONDS)
            each.start_initial_member(server, env=disk_variables(each, server))
        each.run("wait")
        each.run("transfer-leader", 1)
    cluster.add_standby(11, 1)
    measure = lambda: median_writes([cluster, control], 5000)

    medians = {"80 ms away": measure()}
    assert "standby" not in cluster.health(1)["reason"], cluster.health(1)
    with cluster.frozen(11):
        medians["frozen"] = measure()
        assert "is not responding" in cluster.run("wait")
    cluster.await_standby(1)
    run(*network.on(MAIN, f"tc qdisc add dev tun{MAIN}{FAR} root tbf rate 300kbit burst 16kb latency 100ms".split()))
    medians["behind a slow link"] = measure()
    assert "; standby 4" in cluster.run("wait") and "late-standby" in cluster.doctor()
    run(*network.on(MAIN, f"tc qdisc del dev tun{MAIN}{FAR} root".split()))
    cluster.await_standby(1)

    for name, (own, other) in medians.items():
        print(f"median write with the standby {name}: {own:.2f} ms, or {own / other:.2f} times the control")
    assert all(own <= LATENCY_RATIO_MAX * other for own, other in medians.values())


def median_writes(clusters, count):
    """Returns the median write latency of each cluster in milliseconds. Also checks the size of the first one's log."""
    times = {Connection(cluster.port + 1, Machines.HOSTS[MAIN]): [] for cluster in clusters}
    for number in range(count):
        value = os.urandom(4096)
        for connection in random.sample(list(times), len(times)):
            began = time.monotonic()
            connection.call("SET", number % 1000, value)
            times[connection].append(1000 * (time.monotonic() - began))
            # Lets the followers finish, because all servers share this machine's processors.
            time.sleep(0.001)
        if number % 50 == 0:
            log_bytes = json.loads(clusters[0].call(1, "PONTOON", "STATUS"))["log_bytes"]
            assert log_bytes <= 16 * LOG_BYTES, f"the standby has let the log grow to {log_bytes} bytes"
    return [*map(statistics.median, times.values())]


@pytest.mark.parametrize("shards", [1, 2])
def test_disaster(new_cluster, network, shards):
    """Loses the main region during writes, promotes each shard's standby, and fails back."""
    cluster = new_cluster(kind=functools.partial(Regions, network))
    standbys, rebuilt = [11, 14][:shards], [21, 24][:shards]
    cluster.bootstrap()
    cluster.add_standby(11, 1)
    if shards == 2:
        cluster.split([4, 5, 6])
        wait_for("the doctor to miss a standby", lambda: "Shard 8192 has no standby" in cluster.doctor())
        cluster.add_standby(14, 4)
        assert "no-standby" not in cluster.doctor()
    proxy = cluster.start_proxy()
    acknowledged = {tag: [] for tag in TAGS}
    writers = [in_background(write, cluster.port, tag, times) for tag, times in acknowledged.items()]
    wait_for("writes", lambda: all(len(times) > 10_000 for times in acknowledged.values()), 600)
    assert all(writer.is_alive() for writer in writers), "a write has failed"

    # Cut the link first, so that the packets in flight are lost, too.
    network.lose(MAIN, FAR, "")
    proxy.kill()
    for server in set(cluster.servers()) - set(standbys):
        cluster.stop(server)
    for writer in writers:
        writer.join()
    proxy.wait()
    proxy = cluster.promote(standbys)
    lost = [times[count_writes(cluster.port, tag) - 1 :] for tag, times in acknowledged.items()]
    lost_seconds = max((times[-1] - times[0] for times in lost if times), default=0)
    print(f"lost {sum(len(times[1:]) for times in lost)} writes, or {lost_seconds:.2f} s")
    assert lost_seconds <= LOST_SECONDS_MAX

    for first, offset in itertools.product(standbys, [1, 2]):
        cluster.start(first + offset, "--join", cluster.address(first, PEER))
    wait_for("three voters in each shard", lambda: all(cluster.health(first)["failures_survived"] == 1 for first in standbys))
    fail_back(cluster, proxy, standbys, rebuilt)


def fail_back(cluster, proxy, contacts, standbys):
    """Moves the cluster to new standbys without losing a write."""
    for server, contact in zip(standbys, contacts):
        cluster.add_standby(server, contact)
    counts = [int(Connection(cluster.port).call("EVAL", WRITE, 2, f"{tag}count", f"{tag}list")) for tag in TAGS]
    proxy.terminate()
    proxy.wait()
    for contact in contacts:
        cluster.await_standby(contact)
    cluster.check_replicas()
    for server in set(cluster.servers()) - set(standbys):
        cluster.stop(server)
    cluster.promote(standbys)
    assert [count_writes(cluster.port, tag) for tag in TAGS] == counts


def write(port, tag, times):
    """Records the time of each acknowledged write, until the first error."""
    connection = Connection(port)
    with contextlib.suppress(OSError):
        while True:
            connection.call("EVAL", WRITE, 2, f"{tag}count", f"{tag}list")
            times.append(time.monotonic())


def count_writes(port, tag):
    """Returns the number of surviving writes, which must be whole and have no gaps."""
    connection = Connection(port)
    count = int(connection.call("GET", f"{tag}count"))
    assert [*map(int, connection.call("LRANGE", f"{tag}list", 0, -1))] == [*range(1, count + 1)]
    return count
