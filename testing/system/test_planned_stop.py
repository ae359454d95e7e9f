"""With `cluster-mode yes`, a planned stop redirects Laravel's phpredis, which has no other way to find a new master.

Standalone and Sentinel clients, a proxy and `pontoon cli` share its machine, and none of them may get a redirect.
"""

import signal

import pytest

from cluster import client_command, wait_for

CLUSTER_CLIENTS = ["producer", "worker", "idle-worker"]


@pytest.mark.nightly
@pytest.mark.in_memory
@pytest.mark.tools("laravel", "python-clients")
def test_only_cluster_clients_are_redirected(cluster):
    cluster.bootstrap()
    cluster.run("config", "cluster-mode", "yes")
    cluster.call(1, "ACL", "SETUSER", "plain", "on", "nopass", "~*", "+@all")
    cluster.start_proxy()
    marker = cluster.directory / "working"
    marker.touch()
    first = cluster.leader()
    ports = sorted(cluster.ports(), key=lambda port: port != cluster.endpoint(first)[1])
    commands = {role: client_command("laravel", "planned_stop.php", role, marker, *ports) for role in [*CLUSTER_CLIENTS, "plain"]}
    for role, targets in ("standalone", ports), ("sentinel", ports), ("proxied", [cluster.port]):
        commands[role] = client_command("python-clients", "planned_stop.py", role, marker, *targets)
    clients = [cluster.spawn(role, command) for role, command in commands.items()]
    shell = cluster.spawn("shell", [cluster.binary, "cli", "--direct", "--servers", cluster.address(first), "BLPOP", "never", 0])

    def lines(role, start=""):
        return [line for line in cluster.log(role).splitlines() if line.startswith(start)]

    def await_calls(roles):
        for role, count in {role: len(lines(role)) for role in roles}.items():
            wait_for(role, lambda: any(not line.startswith("error") for line in lines(role)[count:]))

    for _ in range(2):
        await_calls(commands)
        leader = cluster.leader()
        cluster.stop(leader, signal.SIGTERM)
        await_calls(commands.keys() - {"standalone"})
        for role in *CLUSTER_CLIENTS, "proxied":
            assert not lines(role, "error"), role
        cluster.start_initial_member(leader)
        cluster.run("wait")

    marker.unlink()
    assert [client.wait() for client in clients] == [0] * len(clients)
    shell.wait()
    for role in *commands, "shell":
        assert "moved" not in cluster.log(role).lower(), role
    pushed, popped = ([line.split()[1] for line in lines(*source)] for source in [("producer", "pushed"), ("worker", "popped")])
    assert popped == pushed[: len(popped)] and len(pushed) == len(popped) + int(cluster.call(1, "LLEN", "queues:{mail}"))
