"""Three teams move from Redis with two replicas and three Sentinels, one after another, while all of them keep writing."""

import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Connection, eventually, info, wait_for

REDIS, SENTINELS = [6380, 6381, 6382], [26380, 26381, 26382]
URL = f"redis+sentinel://{','.join(f'127.0.0.1:{port}' for port in SENTINELS)}/old"
# Each team's user, and its database in Redis and in Pontoon.
TEAMS = [("shop", 1, 1), ("mail", 2, 7), ("jobs", 3, 9)]


def master(sentinel=SENTINELS[0]):
    return int(Connection(sentinel).call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "old")[1])


class Team:
    """Appends numbers to a list, on the master that Sentinel names until `proxy` is set."""

    def __init__(self, user, source, target):
        self.user, self.source, self.target = user, source, target
        self.proxy, self.expects_errors, self.acknowledged, self.errors = None, False, [], []

    def write(self, must_stop):
        connection, number = None, 0
        while not must_stop.wait(0.02):
            number += 1
            expects_errors = self.expects_errors
            try:
                if not connection and self.proxy:
                    connection = Connection(self.proxy)
                    connection.call("SELECT", self.target)
                elif not connection:
                    connection = Connection(master())
                    connection.call("AUTH", self.user, "secret")
                    connection.call("SELECT", self.source)
                # Both keys have different slots, so this also shows that the database is pinned.
                connection.call("EVAL", "redis.call('INCR', KEYS[2]) redis.call('RPUSH', KEYS[1], ARGV[1]) return 1", 2, "list", "count", number)
                self.acknowledged.append(number)
            except OSError as error:
                connection = None
                if not (expects_errors or self.expects_errors):
                    self.errors.append(error)

    def await_writes(self):
        before = len(self.acknowledged)
        wait_for(f"{self.user} to write", lambda: len(self.acknowledged) > before + 10)


def start_source(cluster):
    def start(name, lines, *flags):
        (directory := cluster.directory / name).mkdir()
        (directory / "conf").write_text("\n".join(["bind 127.0.0.1", *lines, ""]))
        cluster.spawn(name, ["redis-server", directory / "conf", *flags], cwd=directory)

    users = [f"user {user} on >secret ~* &* +@all -@admin" for user, *_ in TEAMS]
    for port in REDIS:
        replication = [f"replicaof 127.0.0.1 {REDIS[0]}"] * (port != REDIS[0])
        start(f"redis-{port}", [f"port {port}", "repl-diskless-sync-delay 0", *users, *replication])
    wait_for("the replicas", lambda: all(info(port)["master_link_status"] == "up" for port in REDIS[1:]))
    for port in SENTINELS:
        watch = [f"sentinel monitor old 127.0.0.1 {REDIS[0]} 2", "sentinel down-after-milliseconds old 5000"]
        start(f"sentinel-{port}", [f"port {port}", *watch], "--sentinel")
    wait_for("the Sentinels", lambda: all("slaves=2,sentinels=3" in info(port)["master0"] for port in SENTINELS))


def fail_over(teams):
    """Stops writes first, because Redis itself would lose those that the old master still accepts."""
    for team in teams:
        team.expects_errors = True
    port = master()
    old = Connection(port)
    old.call("CONFIG", "SET", "min-replicas-to-write", 99)
    offset = int(info(port)["master_repl_offset"])
    wait_for("the replicas", lambda: all(int(info(other)["master_repl_offset"]) >= offset for other in REDIS))
    eventually(lambda: Connection(SENTINELS[0]).call("SENTINEL", "FAILOVER", "old"))
    wait_for("a new master", lambda: all(master(sentinel) != port for sentinel in SENTINELS))
    wait_for("the old master to follow", lambda: info(port).get("master_link_status") == "up")
    Connection(port).call("CONFIG", "SET", "min-replicas-to-write", 0)
    for team in teams:
        team.await_writes()
        team.expects_errors = False


def move(cluster, team, meanwhile=lambda: None):
    name, servers = f"import-{team.user}", ["--servers", cluster.addresses()]
    command = [cluster.binary, "import", URL, "--databases", f"{team.source}:{team.target}", *servers]
    importer = cluster.spawn(name, command, cwd=cluster.directory)
    cluster.await_log(name, "To cut over")
    team.await_writes()
    meanwhile()

    def finish(*words):
        done = subprocess.run([cluster.binary, "import", "--finish", *words, *servers], capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr

    code, output = finish()
    assert code == 1 and "isn't fenced" in output, output
    code, output = finish("--fence", f"redis://127.0.0.1:{master()}")
    assert code == 1 and "Sentinel watches" in output, output
    team.expects_errors = True
    started = time.monotonic()
    code, output = finish("--fence-users", team.user, "--save-fence", "--timeout", "60s")
    print(f"{output}{team.user} moved in {time.monotonic() - started:.1f} s")
    assert code == 0 and output.count("saved the fence") == len(REDIS), output
    team.proxy = cluster.port
    team.await_writes()
    team.expects_errors = False
    assert importer.wait(60) == 0


@pytest.mark.tools("redis")
def test_three_teams_move_from_sentinel(cluster):
    start_source(cluster)
    cluster.bootstrap()
    cluster.start_proxy()
    teams, must_stop = [Team(*team) for team in TEAMS], threading.Event()
    with ThreadPoolExecutor(len(teams)) as threads:
        writers = [threads.submit(team.write, must_stop) for team in teams]
        try:
            move(cluster, teams[0])
            move(cluster, teams[1], lambda: fail_over(teams[1:]))
            assert "Sentinel has promoted" in cluster.log("import-mail")
            # A split pins only the databases that are empty.
            for team in teams[:2]:
                cluster.call(1, "PONTOON", "PIN", team.target, team.target * 2000)
            cluster.split([4, 5, 6])
            move(cluster, teams[2])
        finally:
            must_stop.set()
        for writer in writers:
            writer.result()
    for team in teams:
        connection = Connection(cluster.port)
        connection.call("SELECT", team.target)
        assert [int(number) for number in connection.call("LRANGE", "list", 0, -1)] == team.acknowledged, team.user
        assert team.errors == [], team.user
    for port in REDIS:
        for team in teams:
            assert b"no permissions" in Connection(port).call("ACL", "DRYRUN", team.user, "SET", "key", 1)
