"""Runs compose.yaml on Docker, with the commands of docs/operations/compose.md."""

import os
import re

import pytest

import engine
import machine
from cluster import PORT, ROOT, Connection, compare_digests
from machine import WORK, Load, attempt, members, run, step, wait_for

PAGE = (ROOT / "docs/operations/compose.md").read_text()
SERVERS = ["server-1", "server-2", "server-3"]
PONTOON = ["docker", "compose", "exec", "-T", "proxy", "pontoon"]


def compose(*words, **options):
    return run("docker", "compose", *words, **options)


def perform(task):
    """Runs the commands in a row of the page's table. Their files go into the test's directory."""
    (row,) = re.findall(rf"^\| {re.escape(task)}[^|]*\|(.*)", PAGE, re.MULTILINE)
    for command in re.findall("`(.*?)`", row):
        run("sh", "-ec", command.replace(">", f">{WORK}/"))


def addresses():
    template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    return run("docker", "inspect", "--format", template, *(f"pontoon-{name}-1" for name in SERVERS)).split()


def assert_members(*ids):
    found = members(PONTOON, len(SERVERS))
    assert found == dict(zip(SERVERS, ids)), found


def greeting():
    return run(*PONTOON, "get", "greeting", "--servers", f"proxy:{PORT}", "--timeout", "1m").strip()


def save_logs():
    for name in *SERVERS, "proxy", "archive":
        (WORK / f"{name}.log").write_text(attempt("docker", "compose", "logs", "--no-log-prefix", name).stdout)


@pytest.mark.nightly
@pytest.mark.containers
@pytest.mark.tools("deployment", "docker")
@machine.prepared(save_logs)
def test_compose(pontoon):
    os.environ["COMPOSE_PROFILES"] = "archive"
    step("Docker starts")
    engine.start(pontoon)

    step("the image is built, and the cluster starts")
    compose("up", "--detach", "--wait")
    assert_members(1, 2, 3)
    assert compose("exec", "-T", "server-1", "id", "-u") == "10001\n"
    compose("exec", "-T", "server-1", "grep", "-q", "CERTIFICATE", "/etc/ssl/certs/ca-certificates.crt")
    password = compose("exec", "-T", "proxy", "cat", "/secrets/password").strip()
    Connection(PORT, password=password).call("SET", "greeting", "hello")

    with Load("load", PORT, password):
        step("a server is killed, and starts again")
        perform("Kill a server")
        perform("Wait until")
        step("a server loses its volume")
        perform("Lose a server's data")
        assert_members(4, 2, 3)
        step("a backup")
        perform("Make a [backup]")
        run(pontoon, "verify", WORK / "monday.backup")

    step("all servers come back with each other's addresses, and the proxy finds them")
    before = dict(zip(SERVERS, addresses()))
    compose("stop", *SERVERS)
    # Docker assigns the lowest free address.
    lowest, *others = sorted(SERVERS, key=before.get)
    for name in *others, lowest:
        run("docker", "start", f"pontoon-{name}-1")
    assert all(before[name] != address for name, address in zip(SERVERS, addresses()))
    assert_members(4, 2, 3)
    assert greeting() == "hello"

    step("the archive has the last write, and is restored")
    Connection(PORT, password=password).call("SET", "last", "write")
    wait_for("the archive", lambda: "last" in attempt("docker", "compose", "exec", "-T", "archive", "pontoon", "history", "/backups", "--key", "last").stdout)
    compose("run", "--rm", "--volume", "restored:/data", "archive", "restore", "/backups", "--data", "/data")

    step("the replicas agree, and nothing has panicked")
    compare_digests(addresses(), lambda host: Connection(7001, host, password).call("DEBUG", "DIGEST").decode())
    save_logs()
    machine.check_panics()

    step("the cluster is rebuilt from server 3")
    runbook = (ROOT / "docs/operations/recover.md").read_text().split("## With Docker Compose")[1]
    run("sh", "-ec", re.search(r"```sh\n(.*?)```", runbook, re.DOTALL)[1], input="")
    assert min(members(PONTOON, len(SERVERS)).values()) == 5
    run("sh", "-ec", re.search(r"`(docker compose exec .*?)`", runbook)[1], input="")
    assert greeting() == "hello"

    step("the data outlives the containers")
    perform("Stop, and keep")
    compose("up", "--detach", "--wait")
    assert greeting() == "hello"
    perform("Stop, and **delete")
    assert run("docker", "volume", "ls", "--quiet").split() == ["restored"]

    step("the image runs a single server, with new data or with the restored data")
    for port, volume in (7001, "pontoon"), (7002, "restored"):
        run("docker", "run", "--detach", "--volume", f"{volume}:/data", "--publish", f"127.0.0.1:{port}:7001", "--env", "PONTOON_PASSWORD=new", "localhost/pontoon")
    wait_for("the new server", lambda: Connection(7001, password="new").call("SET", "greeting", "hello"))
    assert wait_for("the restored server", lambda: Connection(7002, password=password).call("GET", "last")) == b"write"
