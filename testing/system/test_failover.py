"""Measures what applications see when their server fails for good: errors, lost or duplicated writes, and pauses.

Real clients with default settings write to three servers, and then a fault hits the server that receives their
requests. A trial fails if Pontoon breaks a promise in docs/proxy.md or docs/direct.md.
"""

import collections
import concurrent.futures
import contextlib
import itertools
import json
import math
import re
import signal
import subprocess
import threading
import time

import pytest

from cluster import ADMIN, SERVERS, Connection, Programs, client_command, eventually, info, print_header, print_row, run, wait_for
from faults import ClusterOnMachines, Machines
from isolation import isolated

pytestmark = pytest.mark.tools("redis", "python-clients", "node-clients")

WAYS = {
    "proxy": "`pontoon proxy` on the application's machine",
    "name": "a DNS name with three addresses",
    "address": "the address of one server",
    "sentinel": "the servers as Sentinels",
    "cluster": "cluster mode",
    "strict": "cluster mode, with `cluster-mode strict`",
    "balancer": "HAProxy, which checks `/readyz`",
    "redis": "Redis with two replicas and Sentinel, instead of Pontoon",
}
FAULTS = {
    "kill": "`kill -9`",
    "silent": "the machine drops all packets",
    "cut": "the server is cut off from the other servers",
    "drain": "a planned stop, by SIGTERM",
}
# The role of the failing server. With `remote-leader`, the leader fails while the clients use a follower.
ROLES = ["leader", "follower", "remote-leader"]
LIBRARIES = ["redis-py", "ioredis", "node-redis", "coredis"]
UNDERSTAND_MOVING = ["redis-py", "ioredis", "node-redis"]
CLIENTS = [*LIBRARIES, "valkey-glide", "BullMQ", "BRPOP"]

HOSTS = Machines.HOSTS
PORT, SENTINEL_PORT = 6379, 26379
PACE_SECONDS = 0.1
# The writers run at full speed just before the fault, so that it hits requests in flight.
BURST_SECONDS = 0.3
# Clients must still work this long after the fault or the end of a drain, which exceeds their timeouts.
WATCH_SECONDS = 6
TRIAL_SECONDS_MAX = 900

# A client counts as stuck after `patience` seconds. With `any_pause`, every shorter pause is acceptable.
Options = collections.namedtuple("Options", "clients patience any_pause")
TIMED, UNTIMED = Options(CLIENTS, 30, False), Options([*UNDERSTAND_MOVING, "BRPOP"], 120, True)


class Pontoon(ClusterOnMachines):
    def check_final_state(self):
        # Compare all surviving servers, including one that was partitioned.
        self.processes = {server: process for server, process in self.processes.items() if process.poll() is None}
        for server in SERVERS:
            run(*self.machines.on(server, ["nft", "flush", "ruleset"]))
        super().check_final_state()

    def restart_each(self):
        for server in SERVERS:
            self.stop(server, signal.SIGTERM)
            self.start_initial_member(server)
            wait_for("the restarted server", lambda: self.call(server, "DBSIZE") is not None)

    def start_balancer(self):
        lines = ["listen pontoon", "mode tcp", f"bind 127.0.0.1:{PORT}", "balance first", "option httpchk GET /readyz"]
        lines += ["option redispatch", "timeout connect 1s", "timeout client 1h", "timeout server 1h"]
        lines += [f"default-server check port {PORT + ADMIN} inter 500ms fall 2 on-marked-down shutdown-sessions"]
        lines += [f"server {host} {host}:{PORT}" for host in HOSTS.values()]
        process = self.spawn("haproxy", ["haproxy", "-f", write_lines(self.directory / "haproxy.cfg", lines)])
        wait_for("HAProxy", lambda: Connection(PORT).call("SET", "ready", "yes"))
        return process


class Redis(Programs):
    """A primary, two replicas and three Sentinels, configured for durability and a quick failover."""

    def __init__(self, machines):
        self.machines = machines

    def start(self, machine, name, lines, *flags):
        settings = write_lines(self.directory / f"{name}.conf", ["protected-mode no", f"dir {self.directory}/{machine}", *lines])
        self.spawn(name, self.machines.on(machine, ["redis-server", settings, *flags]))

    def bootstrap(self):
        server = ["appendonly yes", "appendfsync always", "min-replicas-to-write 1", "min-replicas-max-lag 1"]
        server += ["repl-diskless-sync-delay 0"]
        sentinel = [f"sentinel monitor mymaster {HOSTS[1]} {PORT} 2", "sentinel down-after-milliseconds mymaster 1000"]
        sentinel += ["sentinel failover-timeout mymaster 5000"]
        for machine in SERVERS:
            (self.directory / str(machine)).mkdir()
            self.start(machine, machine, [*server, f"replicaof {HOSTS[1]} {PORT}" if machine != 1 else ""])
        wait_for("the replicas", lambda: all(info(PORT, host=HOSTS[replica])["master_link_status"] == "up" for replica in (2, 3)))
        for machine in SERVERS:
            self.start(machine, f"sentinel-{machine}", sentinel, "--sentinel")
        for host in HOSTS.values():
            wait_for("the Sentinels", lambda: "slaves=2,sentinels=3" in info(SENTINEL_PORT, host=host)["master0"])

    def leader(self, among=SERVERS):
        is_primary = lambda machine: info(PORT, "replication", host=HOSTS[machine])["role"] == "master"
        return wait_for("a primary", lambda: next(filter(is_primary, among), None))


def write_lines(path, lines):
    path.write_text("\n".join(lines) + "\n")
    return path


class Application:
    """A process whose four writers add unique ids to a list or a queue, and never retry a call.

    Its arguments are the client, the mode (plain, sentinel, cluster), the addresses and the number of lists. Each line
    of its input sets the seconds between a writer's calls, and the end of its input stops it. Each line of its output is
    an event: `[kind, worker, time, text]`. The kind is `acknowledged` or `received` with an id, or `error` with a message.

    With several lists, a writer also publishes its client's name with each acknowledged id. A subscriber reports
    `subscribed`, and then each `message`.
    """

    def __init__(self, system, client, mode, addresses, lists=1):
        self.client, self.events = client, []
        self.keys = [f"{client}:{number}" for number in range(lists)] if lists > 1 else [client]
        self.workers = 4 + {"BullMQ": 1, "BRPOP": 2}.get(client, 0)
        is_node = client in ["ioredis", "node-redis", "BullMQ"]
        script = ["node-clients", "failover_client.js"] if is_node else ["python-clients", "failover_client.py"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        self.process = system.spawn(client, client_command(*script, client, mode, json.dumps(addresses), lists), **pipes)
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()
        self.set_pace(PACE_SECONDS)

    def read(self):
        for line in open(self.process.stdout.fileno(), closefd=False):
            self.events.append(json.loads(line))

    def set_pace(self, seconds):
        # A client that has crashed is reported as stuck.
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(f"{seconds}\n".encode())

    def successes(self):
        """Returns the times of each worker's successful calls."""
        events = [event for event in list(self.events) if event[0] != "error"]
        return [[at for _, worker, at, _ in events if worker == number] for number in range(self.workers)]

    def works_after(self, moment):
        return all(times and times[-1] > moment for times in self.successes())

    def stop(self, seconds):
        self.process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        self.process.kill()
        self.reader.join()

    def texts(self, wanted, since=0):
        return [text for kind, _, at, text in self.events if kind == wanted and at >= since]

    def stored(self, call):
        """Returns an id for each write that took effect. `call` executes a command."""
        if self.client == "BullMQ":
            jobs = range(1, int(call("GET", "bull:{jobs}:id")) + 1)
            return [call("HGET", f"bull:{{jobs}}:{job}", "name").decode() for job in jobs]
        return [item.decode() for key in self.keys for item in call("LRANGE", key, 0, -1)] + self.texts("received")

    def outcome(self, stored, fault_time, recovered):
        repeated = {item for items in (stored, self.texts("received")) for item, n in collections.Counter(items).items() if n > 1}
        pauses = [end - start for times in self.successes() for start, end in zip(times, times[1:]) if end > fault_time]
        return {
            "acknowledged": len(self.texts("acknowledged")),
            "errors": self.texts("error", since=fault_time),
            "lost": len(set(self.texts("acknowledged")) - set(stored)),
            "twice": len(repeated),
            "pause": max(pauses) if recovered else math.inf,
        }


def connect(system, way):
    """Sets up one of the `WAYS`. Returns the clients' mode and addresses, and the proxy or balancer process, if any."""
    if way in ["proxy", "balancer"]:
        return "plain", [("127.0.0.1", PORT)], system.start_proxy() if way == "proxy" else system.start_balancer()
    if way in ["sentinel", "redis"]:
        return "sentinel", [(host, SENTINEL_PORT if way == "redis" else PORT) for host in HOSTS.values()], None
    if way in ["cluster", "strict"]:
        system.run("config", "cluster-mode", "yes" if way == "cluster" else "strict")
        wait_for("cluster mode", lambda: all(system.call(server, "CLUSTER", "SLOTS") for server in SERVERS))
        return "cluster", [(host, PORT) for host in HOSTS.values()], None
    return "plain", [(Machines.NAME if way == "name" else HOSTS[1], PORT)], None


def machines_in_use():
    """Returns the machine to which each process sends the most bytes during half a second, by process id."""

    def bytes_sent():
        pattern = r"(\S+)\s+10\.0\.0\.(\d):\d+\s+users:.*?pid=(\d+).*?bytes_sent:(\d+)"
        sockets = re.findall(pattern, run("ss", "--tcp", "--info", "--numeric", "--processes", "--oneline"))
        return collections.Counter({(int(process), int(machine), source): int(sent) for source, machine, process, sent in sockets})

    before = bytes_sent()
    time.sleep(0.5)
    totals = collections.defaultdict(collections.Counter)
    for (process, machine, _), sent in (bytes_sent() - before).items():
        totals[process][machine] += sent
    return {process: machines.most_common(1)[0][0] for process, machines in totals.items()}


def find_victim(senders):
    """Returns the machine that most clients use, and those clients. `senders` has each client's process id."""
    in_use = machines_in_use()
    if not all(sender in in_use for sender in senders.values()):
        return None
    [(victim, _)] = collections.Counter(in_use[sender] for sender in senders.values()).most_common(1)
    return victim, [client for client, sender in senders.items() if in_use[sender] == victim]


def cause_fault(options, system, way, fault, role):
    """Injects one of the `FAULTS`, or a rolling `restart`. Returns the outcome for each affected client."""
    mode, addresses, relay = connect(system, way)
    clients = [client for client in options.clients if client != "valkey-glide" or mode == "cluster"]
    applications = [Application(system, client, mode, addresses) for client in clients]
    for application in applications:
        wait_for(application.client, lambda: application.works_after(0))

    senders = {application.client: (relay or application.process).pid for application in applications}
    victim, hit = wait_for("requests", lambda: find_victim(senders))
    if mode == "plain" and (system.leader() == victim) != (role == "leader"):
        system.run("transfer-leader", victim if role == "leader" else min(set(SERVERS) - {victim}))
        victim, hit = wait_for("requests", lambda: find_victim(senders))
    leader = system.leader()
    victim = leader if role == "remote-leader" else victim
    was_leader = victim == leader

    [application.set_pace(0) for application in applications]
    time.sleep(BURST_SECONDS)
    fault_time = time.time()
    processes = [child for child in system.children if child.name in (victim, f"sentinel-{victim}")]
    if fault in ["kill", "drain"]:
        for process in processes:
            assert process.poll() is None, "the victim has already exited"
            process.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGTERM)
    elif fault != "restart":
        getattr(system.machines, fault)(victim)
    [application.set_pace(PACE_SECONDS) for application in applications]

    if fault == "restart":
        system.restart_each()
    if fault == "drain":
        wait_for("the server to exit", lambda: all(process.poll() is not None for process in processes))
    watched_until = time.time() + WATCH_SECONDS
    survivors = set(SERVERS) if fault == "restart" else set(SERVERS) - {victim}
    system.leader(survivors)
    watched_until = max(watched_until, time.time())
    deadline = max(fault_time + options.patience, watched_until + 2)
    while time.time() < deadline and not all(application.works_after(watched_until) for application in applications):
        time.sleep(0.25)

    recovered = {application: application.works_after(watched_until) for application in applications}
    with concurrent.futures.ThreadPoolExecutor(len(applications)) as pool:
        list(pool.map(lambda application: application.stop(options.patience if recovered[application] else 3), applications))
    leader, outcomes = system.leader(survivors), {}
    for application in (application for application in applications if application.client in hit):
        stored = eventually(lambda: application.stored(Connection(PORT, HOSTS[leader]).call))
        outcomes[application.client] = {**application.outcome(stored, fault_time, recovered[application]), "leader": was_leader}
    return outcomes


def limits(way, fault, client):
    """Returns Pontoon's promises, as an upper limit for each figure. An infinite pause breaks any limit."""
    if way == "proxy":
        return {"errors": 0, "lost": 0, "twice": 0, "pause": 3}
    # Without the proxy, an element is lost if the connection breaks between its removal and the reply.
    promised = {} if way == "redis" or client == "BRPOP" else {"lost": 0}
    if (way, fault) == ("name", "cut") and client in LIBRARIES:
        promised["pause"] = 10
    if way in ["name", "address"] and fault == "drain" and client in UNDERSTAND_MOVING:
        promised.update(errors=0, pause=math.inf)
    if (way, fault) == ("cluster", "kill"):
        promised["pause"] = math.inf
    if way in ["cluster", "strict"] and fault in ["drain", "restart"] and client != "BRPOP":
        promised.update(errors=0, twice=0, pause=math.inf)
    return promised


def trial(pontoon, options, way, fault, role):
    """Injects one fault on new machines, and returns each client's outcome. Fails if a promise is broken."""
    flags = ["--no-moving", "--drain-time", "2s"] if way == "balancer" else []
    with Redis(Machines()) if way == "redis" else Pontoon(Machines(), pontoon, PORT, *flags) as system:
        system.bootstrap()
        outcomes = cause_fault(options, system, way, fault, role)
        print(outcomes)
        for client, outcome in outcomes.items():
            figures = {**outcome, "errors": len(outcome["errors"])}
            for name, limit in limits(way, fault, client).items():
                assert figures[name] < math.inf, f"{client} is stuck"
                assert figures[name] <= limit or (name == "pause" and options.any_pause), f"{client}: {name}"
    return outcomes


def isolated_trial(arguments):
    return isolated(lambda: trial(*arguments), TRIAL_SECONDS_MAX)


def print_table(rows):
    print_header("way", "fault", "client", "faults (at the leader)", "acknowledged", "errors", "lost", "twice", "longest pause, s")
    for row, outcomes in rows.items():
        leaders, acknowledged, lost, twice = (sum(one[name] for one in outcomes) for name in ["leader", "acknowledged", "lost", "twice"])
        errors, pauses = sum(len(one["errors"]) for one in outcomes), [one["pause"] for one in outcomes]
        stuck = pauses.count(math.inf)
        pause = f"over {TIMED.patience} in {stuck} of {len(pauses)}" if stuck else f"{max(pauses):.1f}"
        print_row(*row, f"{len(outcomes)} ({leaders})", f"{acknowledged:,}", errors, lost, twice, pause)


@pytest.mark.priority
@pytest.mark.in_memory
@pytest.mark.parametrize("way, fault", [("proxy", "kill"), ("proxy", "cut"), ("cluster", "kill")])
def test_clients_recover(pontoon, way, fault):
    trial(pontoon, UNTIMED, way, fault, "leader")


@pytest.mark.release
@pytest.mark.parametrize("fault, role", [*itertools.product(FAULTS, ROLES[:2])])
def test_failover(pontoon, fault, role):
    trial(pontoon, TIMED, "proxy", fault, role)


@pytest.mark.nightly
@pytest.mark.in_memory
@pytest.mark.parametrize("way, fault", [("name", "cut"), ("name", "drain"), ("cluster", "kill"), ("cluster", "restart"), ("strict", "restart")])
def test_without_proxy(pontoon, way, fault):
    trial(pontoon, UNTIMED, way, fault, "leader")


@pytest.mark.manual
@pytest.mark.parametrize("way, fault, role", [*itertools.product(WAYS, FAULTS, ROLES)])
def test_trial(pontoon, way, fault, role):
    trial(pontoon, TIMED, way, fault, role)


# The ways, faults, rounds and parallel trials of each table. You have to install HAProxy for `balancer`.
TABLES = {
    "smoke": (["proxy"], ["kill"], 1, 1),
    "proxy": (["proxy"], FAULTS, 10, 4),
    "redis": (["proxy", "redis"], FAULTS, 10, 4),
    "direct": (["name", "sentinel", "cluster", "balancer"], FAULTS, 2, 1),
}


@pytest.mark.manual
@pytest.mark.parametrize("ways, faults, rounds, jobs", TABLES.values(), ids=TABLES)
def test_table(pontoon, ways, faults, rounds, jobs):
    """Prints the figures for bench/README.md and docs/direct.md."""
    trials = [(pontoon, TIMED, way, fault, ROLES[number % 2]) for way in ways for fault in faults for number in range(rounds)]
    rows = collections.defaultdict(list)
    with concurrent.futures.ProcessPoolExecutor(jobs) as pool:
        for (*_, way, fault, _), outcomes in zip(trials, pool.map(isolated_trial, trials)):
            for client, outcome in outcomes.items():
                rows[way, fault, client].append(outcome)
    print_table(rows)
