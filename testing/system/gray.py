#!/usr/bin/env python3
"""Degrades one of three servers, and checks that clients of the proxy hardly notice. Needs root.

The degraded server is the one that the proxy uses. Clients must see no error, no lost or doubled write, and no pause above 3 s.
Within 30 s, `doctor` must name the server, and the median latency must be at most twice that with the server stopped.

Three scenarios have no degraded server. In `catch-up`, a follower lacks 4 MB, and may receive 6 MB over a link of 20 Mbit/s.
`zones` has 20 ms between all servers, and `full-load` saturates them. Neither may cause an election or a failover.

    cargo build --release && testing/system/gray.py --pontoon target/release/pontoon
    testing/system/gray.py --pontoon target/release/pontoon full-load
    testing/system/gray.py --short large-packets
"""

import argparse
import collections
import dataclasses
import itertools
import json
import math
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from cluster import PATIENT, PEER, SERVERS, ClusterOnMachines, Connection, argument_parser, encode, install
from cluster import print_header, print_row, progress, run_isolated, wait_for
from faults import APPLICATION, FOREVER, HOSTS, Network, delay_disk, disk_variables, in_background, starve

PORT = 7001
PAUSE_SECONDS_MAX, RECOVERY_SECONDS_MAX, SLOWDOWN_MAX = 3, 30, 2
CATCH_UP_BYTES, CATCH_UP_BYTES_MAX = 4_000_000, 6_000_000
# The period of a median.
WINDOW_SECONDS = 5
# Each has a block of the state to itself, and a scenario uses none twice.
COLD_KEYS, COLD_BYTES = 2000, 4200
TRIAL_SECONDS_MAX = 900

now = time.monotonic


class Testbed(ClusterOnMachines):
    """Three servers, whose links and disks can be degraded."""

    def __init__(self, options, *flags):
        self.timeout_flags = PATIENT if options.short else []
        super().__init__(Network(), options.pontoon, PORT, *self.timeout_flags, *flags)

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
        """Leaves three stopped servers, whose keys are in the state's files, and no longer in the log."""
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
    """Clients of the proxy that never retry. Each sends `command(number)`, awaits the reply, and rests."""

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
        """Waits until ten further requests of each client have ended."""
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
        """Returns the median latency in the window before `end`. A failed request counts as endless."""
        requests = [one for one in self.requests() if one.began < end and one.ended > end - WINDOW_SECONDS]
        return 1000 * statistics.median(math.inf if one.error else one.ended - one.began for one in requests)

    def pauses(self, start, end):
        """Yields the seconds for which clients have waited for a success, for the waits that overlap a period."""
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

    def lost_and_doubled(self):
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
    description: str
    inflict: Callable
    # Starts a load next to the ledger, which makes the fault matter.
    load: Callable | None = None
    flags: tuple = ()
    seconds: int = RECOVERY_SECONDS_MAX


# With the default sizes, memory would hide the state's disk for minutes. With these, it's full within the scenario.
FLUSHING = {"load": megabytes, "flags": ("--memory-bytes", "256MiB", "--snapshot-log-bytes", "8MiB"), "seconds": 55}
DEGRADATIONS = {
    "large-packets": Degradation("leader", "its packets over 1,400 bytes don't reach the followers", lose_large_packets, pages),
    "closed-port": Degradation("follower", "a firewall closes its peer port", close_peer_port),
    "distant-leader": Degradation("leader", "its packets take 50 ms", delay_packets),
    "distant-follower": Degradation("follower", "its packets take 50 ms", delay_packets),
    "packet-loss": Degradation("leader", "it loses 10% of its packets", lose_a_tenth),
    "little-cpu": Degradation("leader", "it runs 1% of the time", take_cpu),
    "hanging-log": Degradation("leader", "syncs of its log hang", slow("log-syncs", FOREVER)),
    "hanging-reads": Degradation("leader", "reads of its state hang; `GET` of cold keys", slow("state-reads", FOREVER), cold_reads),
    "slow-reads": Degradation("leader", "reads of its state take 100 ms; `APPEND` to cold keys", slow("state-reads", 0.1), cold_writes),
    "hanging-state": Degradation("leader", "syncs of its state hang; 2 MB/s of writes", slow("state-syncs", FOREVER), **FLUSHING),
    "slow-state": Degradation("leader", "syncs of its state take 0.5 s; 2 MB/s of writes", slow("state-syncs", 0.5), **FLUSHING),
}


class Row:
    """A scenario's cells by the titles of their columns, and the titles of those that miss their targets."""

    def __init__(self):
        self.cells, self.misses = {}, []

    def add(self, title, text, is_met=True):
        self.cells[title] = text if is_met else f"**{text}**"
        if not is_met:
            self.misses.append(title)

    def add_errors(self, errors):
        for error in sorted(set(errors))[:5]:
            progress(error)
        self.add("errors", len(errors), not errors)

    def add_changes(self, changes):
        elections = changes.pop("elections", 0)
        self.add("elections", elections, not elections)
        self.add("failovers", ", ".join(f"{count} ({reason})" for reason, count in changes.items()) or 0, not changes)


def degraded_server(cluster, options, row):
    degradation = DEGRADATIONS[options.trial]
    if degradation.load in (cold_reads, cold_writes):
        cluster.store_cold_keys()
    cluster.begin()
    ledger = Ledger()
    loads = [ledger, degradation.load()] if degradation.load else [ledger]
    ledger.await_replies()
    # Problems that were there before the fault don't count as its diagnosis.
    earlier = {server: cluster.causes(server) for server in SERVERS}
    degraded = cluster.give_route_role(degradation.role)
    diagnose = lambda: ", ".join(f"`{cause}`" for cause in sorted(cluster.causes(degraded) - earlier[degraded]))
    row.add("degraded server", f"{degradation.role}: {degradation.description}")
    if options.short:
        degradation.inflict(cluster, degraded)
        row.add("`doctor` names it", wait_for("the doctor to name the server", diagnose))
        wait_for("the proxy to leave", lambda: cluster.route() != degraded)
        for load in loads:
            load.await_replies()
            load.stop()
    else:
        measure_recovery(cluster, row, degradation, degraded, loads, diagnose)
    row.add_errors([error for load in loads for error in load.errors()])
    lost, doubled = ledger.lost_and_doubled()
    row.add("lost / doubled", f"{lost} / {doubled}", lost == doubled == 0)


def measure_recovery(cluster, row, degradation, degraded, loads, diagnose):
    """Runs the loads with the server degraded, and then with that server stopped."""
    began = now()
    deadline, causes = began + RECOVERY_SECONDS_MAX, None
    degradation.inflict(cluster, degraded)
    while not causes and now() < deadline:
        time.sleep(1)
        causes = diagnose()
    row.add("`doctor` names it", f"after {now() - began:.0f} s: {causes}" if causes else "no", causes and now() <= deadline)
    time.sleep(max(0, began + degradation.seconds - now()))
    progress(f"server {degraded} is degraded, {cluster.info(others(degraded)[0])['raft_leader']} leads, and the proxy uses {cluster.route()}")
    stopped = now()
    cluster.stop(degraded)
    time.sleep(PAUSE_SECONDS_MAX + WINDOW_SECONDS)
    ended = now()
    for load in loads:
        load.stop()

    pause = max(pause for load in loads for pause in load.pauses(began, stopped))
    row.add("longest pause, s", f"{pause:.1f}", pause <= PAUSE_SECONDS_MAX)
    medians = [(load.median_ms(deadline), load.median_ms(ended)) for load in loads]
    while_degraded, while_stopped = max(medians, key=lambda pair: pair[0] / pair[1])
    row.add("median by 30 s, ms", f"{while_degraded:.1f}", while_degraded <= SLOWDOWN_MAX * while_stopped)
    row.add("with it stopped, ms", f"{while_stopped:.1f}")


def catch_up(cluster, options, row):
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
    # Copies may still be queued. This write follows them on their connection.
    wait_for("a write at the follower", lambda: cluster.call(follower, "SET", "ready", "again"))
    sent = cluster.machines.received_bytes(follower) - before
    row.add("returning follower", "lacks 4 MB, on a link of 20 Mbit/s")
    row.add("caught up after, s", f"{seconds:.1f}")
    row.add("sent, MB", f"{sent / 1e6:.1f}", CATCH_UP_BYTES <= sent <= CATCH_UP_BYTES_MAX)
    row.add_errors(reads.errors())


def zones(cluster, options, row):
    cluster.begin()
    # The proxy has to choose again, and to prefer a follower.
    home = others(cluster.give_route_role("leader"))[0]
    for link in itertools.combinations(HOSTS, 2):
        if link != (APPLICATION, home):
            cluster.machines.delay(*link, 0.02)
    reads, writes, began = Load(lambda number: ["GET", "ready"], clients=1), Ledger(), now()
    while cluster.route() != home and now() < began + RECOVERY_SECONDS_MAX:
        time.sleep(0.5)
    settling, before, minutes = now() - began, cluster.changes(), options.minutes or 1
    time.sleep(60 * minutes)
    is_home, ended = cluster.route() == home, now()
    reads.stop()
    writes.stop()
    row.add("healthy cluster", f"20 ms between zones, and a light load for {minutes:g} min")
    row.add("proxy in its own zone", f"after {settling:.0f} s" if is_home else "no", is_home)
    row.add("median read / write, ms", f"{reads.median_ms(ended):.0f} / {writes.median_ms(ended):.0f}")
    row.add_errors(reads.errors() + writes.errors())
    row.add_changes(cluster.changes() - before)


def full_load(cluster, options, row):
    cluster.begin()
    before, minutes = cluster.changes(), options.minutes or 10
    commands = [["SET", "key:__rand_int__", "v" * 256], ["GET", "key:__rand_int__"], ["ZADD", "board", 1, "__rand_int__"]]
    benchmark = ["redis-benchmark", "-p", PORT, "-c", 17, "-P", 16, "-r", 100_000, "-n", 2_000_000_000, "--csv"]
    loads = [cluster.spawn("load", [*benchmark, *words]) for words in commands]
    time.sleep(60 * minutes)
    row.add("healthy cluster", f"full load for {minutes:g} min")
    row.add("requests", f"{sum(int(cluster.info(server, 'stats')['total_commands_processed']) for server in SERVERS):,}")
    # redis-benchmark ends at its first error.
    row.add_errors([cluster.log("load") for load in loads if load.poll() is not None])
    row.add_changes(cluster.changes() - before)


SCENARIOS = {**dict.fromkeys(DEGRADATIONS, degraded_server), "zones": zones, "catch-up": catch_up, "full-load": full_load}
# These run alone, because their loads would slow the disks and CPUs of other scenarios.
HEAVY = ["hanging-state", "slow-state", "full-load"]
# These have outcomes that don't depend on the machine's speed.
SHORT = ["large-packets", "closed-port", "hanging-reads", "catch-up"]


def trial(options):
    """Runs one scenario, and prints its cells as JSON. Fails if a target is missed."""
    row, flags = Row(), DEGRADATIONS[options.trial].flags if options.trial in DEGRADATIONS else ()
    with Testbed(options, *flags) as cluster:
        SCENARIOS[options.trial](cluster, options, row)
        print(json.dumps(row.cells))
        if row.misses:
            sys.exit(f"missed: {'; '.join(row.misses)}")


def main():
    arguments = argument_parser(__doc__)
    arguments.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"{', '.join(SCENARIOS)}. Default: all but the last")
    arguments.add_argument("--short", action="store_true", help=f"for a busy machine: awaits recovery without timing it, in {', '.join(SHORT)}")
    arguments.add_argument("--minutes", type=float, help="the duration of full-load (default: 10) and zones (default: 1)")
    arguments.add_argument("--jobs", type=int, default=4, help="light scenarios at a time; with a debug build, each needs half a core")
    arguments.add_argument("--trial", help=argparse.SUPPRESS)
    options = arguments.parse_args()
    if options.trial:
        return trial(options)
    known = SHORT if options.short else SCENARIOS
    if unknown := set(options.scenarios) - set(known):
        arguments.error(f"{', '.join(unknown)} isn't one of {', '.join(known)}")

    names = options.scenarios or [name for name in known if name != "full-load"]
    install("network", "redis")
    run_trial = lambda name: (name, run_isolated(name, ["--trial", name], TRIAL_SECONDS_MAX + 60 * (options.minutes or 0)))
    with ThreadPoolExecutor(options.jobs) as pool:
        results = dict(pool.map(run_trial, [name for name in names if name not in HEAVY]))
    results.update(run_trial(name) for name in names if name in HEAVY)
    for titles, rows in itertools.groupby(filter(None, (results[name][0] for name in names)), key=list):
        print_header(*titles)
        for cells in rows:
            print_row(*cells.values())
        print()
    if failed := [name for name, (_, has_passed) in results.items() if not has_passed]:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
