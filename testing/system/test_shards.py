"""Splits a cluster into four shards under real clients, which write to many lists and publish each write.

proxy:   plain clients and BullMQ use the proxy, and a server is killed during each split
cluster: cluster clients follow the splits themselves

The test fails on an error, a lost or duplicated write or message, or a key that isn't in exactly one shard. The long
forms also fail on a pause above 3 s, or if a server doesn't free the space of the keys that have moved.
"""

import binascii
import collections
import concurrent.futures
import re
import time

import pytest

from cluster import PATIENT, SERVERS, Cluster, Connection, progress, run, store_megabytes, wait_for
from harness import TIMING_SENSITIVE
from test_failover import Application

CLIENTS = {
    "proxy": ["redis-py", "ioredis", "BullMQ"],
    "cluster": ["redis-py", "ioredis", "node-redis", "coredis", "valkey-glide", "redis-cli"],
}
# The first slot of each new shard, the victim of `kill -9`, and whether it dies at the cut instead of during the copy.
SPLITS = [(8192, "leader", False), (12288, "new server", True), (4096, "leader", True)]
LISTS = 16
PAUSE_SECONDS_MAX = 3
# On a busy machine, these prevent needless elections. node-redis fails its pending requests when a master changes.
BUSY_FLAGS = [*PATIENT, "--tick-ms", 100]
PACE_SECONDS, SHORT_PACE_SECONDS = 0.02, 0.5
PATIENCE_SECONDS = 60
# Each server ends up with a quarter of the data. Without cleanup, it would keep half or more.
SPACE_SHARE_MAX = 0.4
# A server compacts its files only after a large amount of data has been deleted.
SPACE_MEGABYTES_MIN = 500


def slot_of(key):
    tag = re.match(rb"[^{]*\{([^}]+)\}", key)
    return binascii.crc_hqx(tag[1] if tag else key, 0) % 16384


class Shards(Cluster):
    """A cluster that knows the servers of each shard, by its first slot."""

    def __init__(self, *arguments):
        super().__init__(*arguments, "--cluster-mode", "strict")
        self.shards = {0: SERVERS}

    def owner(self, slot):
        return max(shard for shard in self.shards if shard <= slot)

    def restart(self, server):
        """Kills a server, and starts it again with the same command."""
        command = self.processes[server].args
        self.stop(server)
        time.sleep(0.5)
        self.processes[server] = self.spawn(server, command, env=self.environment)

    def split_with_fault(self, at, victim, at_cut):
        """Splits a shard. `victim` may be `None`. Returns the phase that was seen last before the fault."""
        parent = self.shards[self.owner(at)]
        new = [server + len(self.processes) for server in SERVERS]
        self.start_for_split(new, parent[0])
        if victim and not at_cut:
            self.restart(self.leader(parent))
        leader, phase = self.leader(parent), "copying"
        watched = Connection(self.port + leader)
        command = [self.binary, "split", "--at", at, "--accept-reordering", "--spread", "--timeout", "10m"]
        command += ["--servers", ",".join(map(self.address, parent))]
        with concurrent.futures.ThreadPoolExecutor() as threads:
            splitting = threads.submit(run, *command)
            while victim and at_cut and phase == "copying" and not splitting.done():
                # The cut may last only milliseconds.
                time.sleep(0.002)
                fields = watched.call("INFO", "raft").decode()
                if "raft_split:cut" in fields:
                    phase = "cut"
                elif f"-{at - 1}\r" in fields:
                    phase = "committed"
            if victim and at_cut and not (splitting.done() and splitting.exception()):
                self.restart(leader if victim == "leader" else new[0])
            splitting.result()
        self.shards[at] = new
        return phase

    def client(self):
        """Returns a function that executes a command in the shard of its key."""
        connections = {shard: Connection(self.port + self.leader(servers)) for shard, servers in self.shards.items()}
        return lambda command, key, *rest: connections[self.owner(slot_of(key.encode()))].call(command, key, *rest)

    def state_bytes(self):
        return max(int(self.info(server)["raft_state_bytes"]) for server in self.servers())


def await_work(applications):
    now = time.time()
    for application in applications:
        wait_for(f"{application.client} to make progress", lambda: application.works_after(now), PATIENCE_SECONDS)


def missed_messages(subscriber, publishers, until):
    """Returns the messages whose `PUBLISH` began after the subscription, and that haven't arrived."""
    since = min(at for kind, _, at, _ in subscriber.events if kind == "subscribed")
    sent = lambda publisher: (text for kind, _, at, text in list(publisher.events) if kind == "acknowledged" and since < at < until)
    return {f"{publisher.client} {text}" for publisher in publishers for text in sent(publisher)} - set(subscriber.texts("message"))


def check_applications(cluster, applications, started, short):
    """Stops the applications, and checks their writes and messages."""
    publishers = [application for application in applications if application.client != "BullMQ"]
    until = time.time()
    await_work(applications)
    while time.time() < until + PATIENCE_SECONDS and any(missed_messages(one, publishers, until) for one in publishers):
        time.sleep(0.25)
    for application in applications:
        application.stop(PATIENCE_SECONDS)
    call = cluster.client()
    for application in applications:
        outcome = application.outcome(application.stored(call), started, recovered=True)
        print(application.client, outcome)
        assert not application.texts("error")
        assert outcome["lost"] == outcome["twice"] == 0
        assert short or outcome["pause"] <= PAUSE_SECONDS_MAX
        assert application not in publishers or not missed_messages(application, publishers, until)
        assert not [message for message, copies in collections.Counter(application.texts("message")).items() if copies > 1]


def check_keys(cluster, megabytes):
    """Checks that each key is in exactly one shard."""
    preloaded = set()
    for shard, servers in cluster.shards.items():
        keys = cluster.call(cluster.leader(servers), "KEYS", "*")
        unowned = [key for key in keys if cluster.owner(slot_of(key)) != shard]
        assert not unowned, f"shard {shard} has keys of other shards: {unowned[:5]}"
        preloaded.update(key for key in keys if key.startswith(b"preload-"))
    assert len(preloaded) == megabytes * 10, f"{len(preloaded)} preloaded keys are left"


CASES = [
    pytest.param("proxy", 2, True, id="short", marks=TIMING_SENSITIVE),
    pytest.param("proxy", 1000, False, id="proxy", marks=pytest.mark.nightly),
    pytest.param("cluster", 0, False, id="cluster", marks=pytest.mark.nightly),
]


@pytest.mark.tools("redis", "python-clients", "node-clients")
@pytest.mark.parametrize("way, megabytes, short", CASES)
def test_shards(new_cluster, way, megabytes, short):
    cluster = new_cluster(*(BUSY_FLAGS if short else []), kind=Shards)
    cluster.bootstrap()
    store_megabytes(cluster.port + cluster.leader(), megabytes)
    if way == "proxy":
        cluster.start_proxy(*(PATIENT if short else []))
    mode, addresses = ("plain", [("127.0.0.1", cluster.port)]) if way == "proxy" else (way, [*map(cluster.endpoint, SERVERS)])
    applications = [Application(cluster, client, mode, addresses, LISTS) for client in CLIENTS[way]]
    for application in applications:
        application.set_pace(SHORT_PACE_SECONDS if short else PACE_SECONDS)
        wait_for(application.client, lambda: application.client == "BullMQ" or application.texts("subscribed"))
    await_work(applications)
    started = time.time()
    for at, victim, at_cut in SPLITS:
        begun = time.monotonic()
        phase = cluster.split_with_fault(at, victim if way == "proxy" else None, at_cut)
        fault = f", with kill -9 of the {victim} in the phase {phase}" if way == "proxy" else ""
        progress(f"{way}: split at {at} in {time.monotonic() - begun:.1f} s{fault}")
        await_work(applications)
    check_applications(cluster, applications, started, short)
    check_keys(cluster, megabytes)
    if megabytes >= SPACE_MEGABYTES_MIN:
        wait_for("the space to be freed", lambda: cluster.state_bytes() < SPACE_SHARE_MAX * megabytes * 1e6, 600)
