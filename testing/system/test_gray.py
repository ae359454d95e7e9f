"""Degrades one of three servers, and checks that the proxy's clients hardly notice.

The degraded server is the one that the proxy uses. Clients must see no error, no lost or duplicated write, and no pause above 3 s.
Within 30 s, `doctor` must identify the server, and the median latency must be at most twice what it is with that server stopped.
The short forms wait for recovery without timing it.
"""

import collections
import dataclasses
import itertools
import json
import math
import os
import re
import select
import signal
import statistics
import subprocess
import time
from collections.abc import Callable

import pytest

from cluster import PATIENT, PEER, PORT, SERVERS, Connection, encode, progress, wait_for
from faults import APPLICATION, FOREVER, HOSTS, ClusterOnMachines, Network, delay_disk, disk_variables, in_background, starve
from harness import TIMING_SENSITIVE, both_forms

PAUSE_SECONDS_MAX, RECOVERY_SECONDS_MAX, SLOWDOWN_MAX = 3, 30, 2
CATCH_UP_BYTES, CATCH_UP_BYTES_MAX = 4_000_000, 6_000_000
# Median latencies are measured over this period.
WINDOW_SECONDS = 5
# Each cold key fills its own block on disk, and no test uses a key twice.
COLD_KEYS, COLD_BYTES = 2000, 4200
# Each read of a pending write's key is held for a while, so these last for several seconds.
HANGING_READS = 5

now = time.monotonic


class GrayCluster(ClusterOnMachines):
    """Three servers, whose links and disks can be degraded."""

    def __init__(self, binary, port, *flags, short=False):
        self.timeout_flags = PATIENT if short else []
        super().__init__(Network(), binary, port, *self.timeout_flags, *flags)

    def start(self, server, *flags):
        super().start(server, *flags, env=disk_variables(self, server))

    def begin(self):
        self.bootstrap()
        self.start_proxy(*self.timeout_flags)

    def store(self, keys, value_bytes):
        connection = Connection(PORT, HOSTS[self.leader()])
        for first in range(0, keys, 20):
            batch = [encode(["SET", f"stored-{key}", os.urandom(value_bytes)]) for key in range(keys)[first : first + 20]]
            connection.socket.sendall(b"".join(batch))
            assert all(connection.read() == b"OK" for _ in batch)

    def store_cold_keys(self):
        """Stores keys until the log no longer contains them, and stops the servers to empty their caches."""
        for server in SERVERS:
            self.start_initial_member(server, "--snapshot-log-bytes", "1MiB")
        self.run("wait")
        self.store(COLD_KEYS * 3 // 2, COLD_BYTES)
        self.run("wait")
        for server in SERVERS:
            self.stop(server, signal.SIGTERM)

    def route(self):
        [sample] = wait_for("a route", lambda: self.proxy_samples("route{"))
        return int(re.search(r'member="(\d+)"', sample)[1])

    def give_route_role(self, role):
        """Makes the proxy's server the `leader` or a `follower`, and returns that server."""

        def attempt():
            route = self.route()
            if self.info(route)["raft_role"] == role:
                return route
            self.run("transfer-leader", route if role == "leader" else others(route)[0])

        return wait_for(f"the proxy to use a {role}", attempt)

    def changes(self):
        """Counts the elections, and the proxy's failovers by reason."""
        failovers = [re.search(r'reason="(.*?)".* (\d+)', sample).groups() for sample in self.proxy_samples("failovers_total")]
        assert failovers, "the proxy doesn't count its failovers"
        term = max(int(self.info(server)["raft_term"]) for server in SERVERS)
        return collections.Counter(elections=term, **{reason: int(count) for reason, count in failovers})

    def causes(self, server):
        """Returns the causes of the current problems for which `doctor` names a server."""
        output = subprocess.run([self.binary, "doctor", "--json", "--servers", self.addresses()], stdout=subprocess.PIPE).stdout
        problems = json.loads(output)["problems"] if output else []
        return {problem["cause"] for problem in problems if problem["server"] == server and not problem["is_past"]}


def others(machine, among=SERVERS):
    return [other for other in among if other != machine]


Request = collections.namedtuple("Request", "number began ended error")


class Load:
    """Clients of the proxy that never retry. Each sends `command(number)`, waits for the reply, and pauses."""

    def __init__(self, command, clients=2, rest_seconds=0.05):
        self.command, self.rest_seconds, self.is_running = command, rest_seconds, True
        self.histories = [[] for _ in range(clients)]
        self.threads = [in_background(self.work, Connection(PORT), client) for client in range(clients)]

    def work(self, connection, client):
        for number in itertools.takewhile(lambda _: self.is_running, itertools.count(client, len(self.histories))):
            words, began, error = self.command(number), now(), None
            try:
                connection.call(*words)
            except OSError as failure:
                error = repr(failure)
            self.histories[client].append(Request(number, began, now(), error))
            time.sleep(self.rest_seconds)

    def await_replies(self):
        """Waits until each client has completed ten more requests."""
        for history, count in [(history, len(history) + 10) for history in self.histories]:
            wait_for("replies", lambda: len(history) >= count)

    def stop(self):
        self.is_running = False
        for thread in self.threads:
            thread.join()

    def requests(self):
        return [request for history in self.histories for request in history]

    def errors(self):
        return [request.error for request in self.requests() if request.error]

    def median_ms(self, end):
        """Returns the median latency in the window before `end`. A failed request counts as infinitely slow."""
        requests = [one for one in self.requests() if one.began < end and one.ended > end - WINDOW_SECONDS]
        return 1000 * statistics.median(math.inf if one.error else one.ended - one.began for one in requests)

    def pauses(self, start, end):
        """Yields how many seconds clients waited for a successful reply, for each wait that overlaps the period."""
        for history in self.histories:
            waiting_since = None
            for request in history:
                waiting_since = waiting_since or request.began
                if waiting_since < end and request.ended > start:
                    yield request.ended - waiting_since
                if not request.error:
                    waiting_since = None


class Ledger(Load):
    """A load that appends unique numbers to a list."""

    def __init__(self):
        super().__init__(lambda number: ["RPUSH", "ledger", number])

    def lost_and_duplicated(self):
        stored = [*map(int, wait_for("the ledger", lambda: Connection(PORT).call("LRANGE", "ledger", 0, -1)))]
        acknowledged = {request.number for request in self.requests() if not request.error}
        return len(acknowledged - set(stored)), len(stored) - len(set(stored))


def cold_reads():
    return Load(lambda number: ["GET", f"stored-{number % COLD_KEYS}"])


def cold_writes():
    return Load(lambda number: ["APPEND", f"stored-{number % COLD_KEYS}", "x"])


def pages():
    return Load(lambda number: ["SET", "page", os.urandom(3000)], clients=1)


def megabytes():
    return Load(lambda number: ["SET", f"large-{number}", os.urandom(100_000)], clients=1, rest_seconds=0.045)


def lose_large_packets(cluster, degraded):
    for other in others(degraded):
        cluster.machines.lose(degraded, other, "meta length > 1400")


def close_peer_port(cluster, degraded):
    for other in others(degraded):
        cluster.machines.lose(other, degraded, f"tcp dport {PORT + PEER}")


def delay_packets(cluster, degraded):
    for other in others(degraded, HOSTS):
        cluster.machines.delay(degraded, other, 0.05)


def lose_a_tenth(cluster, degraded):
    for other in others(degraded, HOSTS):
        for direction in (degraded, other), (other, degraded):
            cluster.machines.lose(*direction, "numgen random mod 10 0")


def take_cpu(cluster, degraded):
    starve(cluster.processes[degraded], 0.01)


def slow(operations, seconds):
    return lambda cluster, degraded: delay_disk(cluster, degraded, operations, seconds)


@dataclasses.dataclass
class Degradation:
    role: str
    inject: Callable
    # Starts an additional load that exposes the fault.
    load: Callable | None = None
    flags: tuple = ()
    seconds: int = RECOVERY_SECONDS_MAX


# The default write buffers would hide a slow disk for minutes. These fill up during the test.
FLUSHING = {"load": megabytes, "flags": ("--memory-bytes", "256MiB", "--snapshot-log-bytes", "8MiB"), "seconds": 55}
DEGRADATIONS = {
    "large-packets": Degradation("leader", lose_large_packets, pages),
    "closed-port": Degradation("follower", close_peer_port),
    "distant-leader": Degradation("leader", delay_packets),
    "distant-follower": Degradation("follower", delay_packets),
    "packet-loss": Degradation("leader", lose_a_tenth),
    "little-cpu": Degradation("leader", take_cpu),
    "hanging-log": Degradation("leader", slow("log-syncs", FOREVER)),
    "hanging-reads": Degradation("leader", slow("state-reads", FOREVER), cold_reads),
    "slow-reads": Degradation("leader", slow("state-reads", 0.1), cold_writes),
    "hanging-state": Degradation("leader", slow("state-syncs", FOREVER), **FLUSHING),
    "slow-state": Degradation("leader", slow("state-syncs", 0.5), **FLUSHING),
}
# The outcomes of these don't depend on the machine's speed.
SHORT = ["large-packets", "closed-port", "hanging-reads"]
CASES = [pytest.param(name, True, id=f"{name}-short", marks=TIMING_SENSITIVE) for name in SHORT]
CASES += [pytest.param(name, False, id=name, marks=pytest.mark.nightly) for name in DEGRADATIONS]


@pytest.mark.parametrize("name, short", CASES)
def test_degraded_server(new_cluster, name, short):
    degradation = DEGRADATIONS[name]
    cluster = new_cluster(*degradation.flags, kind=GrayCluster, short=short)
    if degradation.load in (cold_reads, cold_writes):
        cluster.store_cold_keys()
    cluster.begin()
    ledger = Ledger()
    loads = [ledger, degradation.load()] if degradation.load else [ledger]
    ledger.await_replies()
    # Problems that were there before the fault don't count as its diagnosis.
    earlier = {server: cluster.causes(server) for server in SERVERS}
    degraded = cluster.give_route_role(degradation.role)
    diagnose = lambda: cluster.causes(degraded) - earlier[degraded]
    if short:
        degradation.inject(cluster, degraded)
        wait_for("the doctor to identify the server", diagnose)
        wait_for("the proxy to fail over", lambda: cluster.route() != degraded)
        for load in loads:
            load.await_replies()
            load.stop()
    else:
        measure_recovery(cluster, degradation, degraded, loads, diagnose)
    assert not [error for load in loads for error in load.errors()]
    assert ledger.lost_and_duplicated() == (0, 0)
    if short:
        # The fault is permanent, so only the other two servers can be compared.
        cluster.stop(degraded)


def measure_recovery(cluster, degradation, degraded, loads, diagnose):
    """Runs the loads with the server degraded, and then with that server stopped."""
    began = now()
    deadline, causes = began + RECOVERY_SECONDS_MAX, None
    degradation.inject(cluster, degraded)
    while not causes and now() < deadline:
        time.sleep(1)
        causes = diagnose()
    assert causes and now() <= deadline, "the doctor didn't identify the server in time"
    time.sleep(max(0, began + degradation.seconds - now()))
    progress(f"server {degraded} is degraded, {cluster.info(others(degraded)[0])['raft_leader']} leads, and the proxy uses {cluster.route()}")
    stopped = now()
    cluster.stop(degraded)
    time.sleep(PAUSE_SECONDS_MAX + WINDOW_SECONDS)
    ended = now()
    for load in loads:
        load.stop()

    pause = max(pause for load in loads for pause in load.pauses(began, stopped))
    medians = [(load.median_ms(deadline), load.median_ms(ended)) for load in loads]
    while_degraded, while_stopped = max(medians, key=lambda pair: pair[0] / pair[1])
    print(f"{causes}: longest pause {pause:.1f} s, median {while_degraded:.1f} ms, or {while_stopped:.1f} ms with the server stopped")
    assert pause <= PAUSE_SECONDS_MAX
    assert while_degraded <= SLOWDOWN_MAX * while_stopped


@pytest.mark.priority
@pytest.mark.in_memory
def test_reads_while_both_followers_logs_hang(new_cluster):
    """The leader lets a follower commit its own writes. If the follower can't sync them, reads must not wait for them."""
    # An entry of the consistency check might reach only one follower's disk, and the other couldn't apply it.
    cluster = new_cluster(*PATIENT, "--fault-hang-file", "hang", "--consistency-check-rate", 0)
    cluster.bootstrap()
    leader = cluster.leader()
    followers = others(leader)
    hang_files = [cluster.directory / f"{follower}/hang" for follower in followers]
    writers = [Connection(cluster.port + follower) for follower in followers]
    readers = [Connection(cluster.port + server) for server in SERVERS]
    read_everywhere = lambda: [[reader.call("GET", key) for key in ("acknowledged", "pending")] for reader in readers]
    last_index = lambda: int(cluster.info(leader)["raft_last_index"])

    for writer in writers:
        writer.call("INCR", "acknowledged")
    assert read_everywhere() == [[b"2", None]] * 3
    for file in hang_files:
        file.touch()
    assert read_everywhere() == [[b"2", None]] * 3

    for writer in writers:
        before = last_index()
        writer.socket.sendall(encode(["INCR", "pending"]))
        wait_for("the leader to append the write", lambda: last_index() > before)
        # Only the leader's disk can have these writes, so no server may show or acknowledge them.
        for _ in range(HANGING_READS):
            assert read_everywhere() == [[b"2", None]] * 3
    assert not select.select([writer.socket for writer in writers], [], [], 0)[0]

    for file in hang_files:
        file.unlink()
    assert sorted(writer.read() for writer in writers) == [b"1", b"2"]
    assert read_everywhere() == [[b"2", b"2"]] * 3


@both_forms(short=TIMING_SENSITIVE)
def test_catch_up(new_cluster, short):
    """A follower that is 4 MB behind on a 20 Mbit/s link must not be sent more than 6 MB."""
    cluster = new_cluster(kind=GrayCluster, short=short)
    cluster.begin()
    follower = others(cluster.give_route_role("leader"))[0]
    cluster.stop(follower, signal.SIGTERM)
    cluster.store(40, CATCH_UP_BYTES // 40)
    goal = int(cluster.info(cluster.leader())["raft_commit_index"])
    cluster.machines.throttle(follower, "20mbit")
    # Each round of reads is a heartbeat, whose response invites the leader to send its entries again.
    reads = Load(lambda number: ["GET", "ready"], clients=4, rest_seconds=0.01)
    before, began = cluster.machines.received_bytes(follower), now()
    cluster.start_initial_member(follower)
    wait_for("the follower", lambda: int(cluster.info(follower)["raft_applied_index"]) >= goal)
    seconds = now() - began
    reads.stop()
    # Duplicate entries may still be queued. This write arrives after them on the same connection.
    wait_for("a write at the follower", lambda: cluster.call(follower, "SET", "ready", "again"))
    sent = cluster.machines.received_bytes(follower) - before
    print(f"the follower caught up after {seconds:.1f} s and {sent / 1e6:.1f} MB")
    assert CATCH_UP_BYTES <= sent <= CATCH_UP_BYTES_MAX
    assert not reads.errors()


@pytest.mark.nightly
def test_zones(new_cluster):
    """With 20 ms between zones, the proxy must settle in its own zone, with no further elections or failovers."""
    cluster = new_cluster(kind=GrayCluster)
    cluster.begin()
    # The nearest server is a follower that the proxy isn't using yet.
    home = others(cluster.give_route_role("leader"))[0]
    for link in itertools.combinations(HOSTS, 2):
        if link != (APPLICATION, home):
            cluster.machines.delay(*link, 0.02)
    reads, writes, began = Load(lambda number: ["GET", "ready"], clients=1), Ledger(), now()
    while cluster.route() != home and now() < began + RECOVERY_SECONDS_MAX:
        time.sleep(0.5)
    before = cluster.changes()
    time.sleep(60)
    is_home, ended = cluster.route() == home, now()
    reads.stop()
    writes.stop()
    print(f"median read {reads.median_ms(ended):.0f} ms, median write {writes.median_ms(ended):.0f} ms")
    assert is_home
    assert not reads.errors() + writes.errors()
    assert not cluster.changes() - before


@pytest.mark.nightly
@pytest.mark.tools("redis")
def test_full_load(new_cluster):
    """Saturating a healthy cluster for ten minutes must not cause an election or a failover."""
    cluster = new_cluster(kind=GrayCluster)
    cluster.begin()
    before = cluster.changes()
    commands = [["SET", "key:__rand_int__", "v" * 256], ["GET", "key:__rand_int__"], ["ZADD", "board", 1, "__rand_int__"]]
    benchmark = ["redis-benchmark", "-p", PORT, "-c", 17, "-P", 16, "-r", 100_000, "-n", 2_000_000_000, "--csv"]
    loads = [cluster.spawn("load", [*benchmark, *words]) for words in commands]
    time.sleep(600)
    # redis-benchmark exits at its first error.
    assert all(load.poll() is None for load in loads)
    assert not cluster.changes() - before
