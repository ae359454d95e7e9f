"""Measures latency between the zones of one region, which are about a millisecond apart. Needs root.

Each system has one server per zone. The clients and the proxies are in the zone `HOME`.
"""

import collections
import contextlib
import dataclasses
import functools
import statistics

import etcd
import loads
import pages
import proxied
import rates
from cluster import SERVERS, install, progress, wait_for
from faults import HOSTS, ClusterOnMachines, Network
from isolation import isolated
from workloads import Target, Workload, store, strings
from zones import HOME, LEADERS, exchange, is_at_home, separate

PACE = rates.Pace(turns=7, seconds=0.2)
PLACES = {"near": "the leader's zone", "far": "a follower's zone"}
CALIBRATION_STEPS_MAX, TOLERANCE_MS = 10, 0.02
# The share by which the final measurement may differ from the intended distance.
DRIFT_MAX = 0.15
PING_PORT, PING_TURNS, PING_SECONDS = 6379, 5, 0.04
# How long the proxies get to find the server in their zone. Those of older builds may never do so.
SETTLE_SECONDS_MAX = 20

PING = Workload("`PING`", "PING", clients=1, in_flight=1, load=loads.read)
GET, SET = (dataclasses.replace(workload, keys=1000, clients=1, in_flight=1) for workload in (loads.GET, loads.SET))
LOCAL_GET = dataclasses.replace(GET, title="local `GET`", database=1, data=lambda keys: [["SELECT", 1], *strings(keys), ["SELECT", 0]])


@dataclasses.dataclass
class Setting:
    # One of the `PLACES`.
    place: str
    round_trip_ms: float
    # How much longer each sync takes.
    leader_sync_ms: float = 0
    follower_sync_ms: float = 0


class Region(Network):
    """Machines on which each program has the slow syncs of a `Setting`."""

    def __init__(self, setting):
        self.launchers = {}
        super().__init__()
        for zone in SERVERS:
            self.launchers[zone] = rates.slow_syncs(setting.leader_sync_ms if zone == LEADERS[setting.place] else setting.follower_sync_ms)

    def on(self, machine, command):
        return super().on(machine, [*self.launchers.get(machine, []), *command])


@dataclasses.dataclass
class Proxy(Target):
    # The leader of the proxy's cluster, for clients in the leader's zone.
    leader: Target | None = None


@dataclasses.dataclass
class System:
    target: Target
    # The target for reads that stay in their zone, if the system has them.
    local: Target | None
    cluster: ClusterOnMachines | None = None


@dataclasses.dataclass
class Trial:
    setting: Setting
    # The median turn of each run, by workload title and system name.
    runs: dict
    # The distance that was actually achieved in each run.
    round_trips_ms: list
    # The systems that served `LOCAL_GET` as an ordinary read.
    without_local_reads: list

    def has_distance(self):
        return all(abs(measured / self.setting.round_trip_ms - 1) <= DRIFT_MAX for measured in self.round_trips_ms)


@contextlib.contextmanager
def pontoon(program, network, leader, port):
    with ClusterOnMachines(network, program, port) as cluster:
        cluster.bootstrap()
        if cluster.leader() != leader:
            cluster.run("transfer-leader", leader)
        proxy = Proxy(port, leader=Target(port, host=HOSTS[leader], launcher=network.on(leader, [])))
        system = System(proxy, proxy, cluster)
        try:
            cluster.call(leader, "CONFIG", "SET", f"db{LOCAL_GET.database}-reads", "local")
        except ConnectionError as error:
            progress(f"  {program} has no local reads: {error}")
            system.local = None
        cluster.start_proxy()
        yield system
        assert cluster.leader() == leader, "the leader has changed"


def redis(network, zone, port, *flags):
    return proxied.redis(port, "--protected-mode", "no", *flags, host=HOSTS[zone], launcher=network.on(zone, []))


@contextlib.contextmanager
def replicated(network, leader, port):
    zones = sorted(SERVERS, key=lambda zone: zone != leader)
    with proxied.replicate(*(functools.partial(redis, network, zone, port) for zone in zones)) as primary:
        yield System(primary, Target(port, host=HOSTS[HOME]))


@contextlib.contextmanager
def etcd_members(network, leader, port):
    with etcd.members_on(network, port):
        etcd.move_leader(port, leader)
        # On a busy machine, a larger burst can delay heartbeats enough to cause an election.
        etcd.Etcd(port, host=HOSTS[leader]).store(GET.keys, in_flight=2)
        target = etcd.Etcd(port, host=HOSTS[HOME])
        yield System(target, dataclasses.replace(target, serializable=True))
        assert etcd.leader([(HOSTS[zone], port) for zone in SERVERS]) == (HOSTS[leader], port), "etcd's leader has changed"


@contextlib.contextmanager
def calibrated(network, round_trip_ms):
    """Puts the zones this far apart, and yields a function that measures their distance.

    The distance is how much longer a `PING` takes to another zone than within one. Forwarding a packet
    takes a significant part of it, so the configured delay is corrected until the measurement matches.
    """
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(redis(network, zone, PING_PORT)) for zone in LEADERS.values()]
        delay_ms = round_trip_ms / 2
        separate(network, delay_ms / 1000)
        near, far = (stack.enter_context(server.open(PING)) for server in servers)
        measure_ms = lambda: statistics.median(far(PING_SECONDS).p50_ms - near(PING_SECONDS).p50_ms for _ in range(PING_TURNS))
        for _ in range(CALIBRATION_STEPS_MAX):
            excess_ms = measure_ms() - round_trip_ms
            if abs(excess_ms) <= TOLERANCE_MS:
                break
            delay_ms = max(0, delay_ms - excess_ms / 2)
            separate(network, delay_ms / 1000)
        yield measure_ms


def run_trial(options, starters, workloads, setting):
    network, medians = Region(setting), {}
    starters = {name: functools.partial(start, network, LEADERS[setting.place]) for name, start in starters.items()}
    with calibrated(network, setting.round_trip_ms) as measure_ms, rates.started(options, starters) as systems:
        targets = {name: system.target for name, system in systems.items()}
        local = {name: system.local or system.target for name, system in systems.items()}
        store([target for target in targets.values() if not isinstance(target, etcd.Etcd)], workloads)
        for target in targets.values():
            if isinstance(target, loads.Replicated):
                # Local reads need the data on both replicas, and `WAIT` only covers its own connection's writes.
                exchange(target.connect(), ["SET ready yes", "WAIT 2 0"])
        remote = lambda: [name for name, system in systems.items() if system.cluster and not is_at_home(system.cluster)]
        with contextlib.suppress(TimeoutError):
            wait_for("the proxies to use their zone", lambda: options.short or not remote(), SETTLE_SECONDS_MAX)
        for workload in workloads:
            turns = loads.take_turns(options, local if workload == LOCAL_GET else targets, workload, PACE)
            if remote() and not options.short:
                progress(f"  WARNING: these proxies are using a server in another zone: {', '.join(remote())}")
            medians[workload.title] = {name: loads.median_turn(some) for name, some in turns.items()}
        return medians, measure_ms(), [name for name, system in systems.items() if not system.local]


def measure(options, starters, workloads, setting):
    """Returns a `Trial`, whose runs each start new servers. A starter takes the network, the leader's zone and a port, and yields a `System`."""
    install("network")
    progress(f"  {setting}:")
    results = [isolated(lambda: run_trial(options, starters, workloads, setting), 600) for _ in range(options.runs)]
    medians, round_trips_ms, without_local_reads = zip(*results)
    runs = {title: {name: [loads.Turn(*run[title][name]) for run in medians] for name in row} for title, row in medians[0].items()}
    return Trial(setting, runs, round_trips_ms, without_local_reads[0])


def with_distances(options, table, trials):
    """Appends the measured distances to a table's notes. The table is `Missed` if one of them is too far off."""
    measured = collections.defaultdict(list)
    for trial in trials:
        measured[trial.setting.round_trip_ms] += trial.round_trips_ms
    ranges = " and ".join(f"{min(some):.2f} to {max(some):.2f} ms" for some in measured.values())
    table += f" {pages.medians(options.runs)} The measured round trip was {ranges}."
    if not options.short and not all(trial.has_distance() for trial in trials):
        raise pages.Missed(f"{table} That is too far off, so repeat the run on an idle machine.")
    return table
