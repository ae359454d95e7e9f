"""Follows the production guide with its own commands and files, and then kills the proxy's only seed.

Each server has its own network namespace, and each host has its own /etc and /var in memory. There are stand-ins for `scp`, `apt` (which
runs the package's install script) and `systemctl` (which follows the package's units). `testing/system/package` covers the real ones.
"""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

import s3
from cluster import ROOT, SERVERS, Connection, Programs, compare_digests, progress, run, wait_for
from faults import Machines

GUIDE = (ROOT / "docs/operations/start.md").read_text().replace("\\\n", "")
PACKAGING = ROOT / "packaging"
COMMANDS_MAX = 15
MACHINES = {f"db{server}": server for server in SERVERS}
GROUPS = {"each server": [*MACHINES], "every host": [*MACHINES, "app", "backup", "admin"]}
SCP = 'scp() { cp "${@:1:$#-1}" "/run/roots/$(tr -d : <<<"${!#}")"; }'


class Host:
    """A host's files, root shell and services."""

    def __init__(self, name):
        self.name, self.root, self.profile, self.services = name, Path("/run/roots", name), [SCP], {}
        for directory in "etc/pontoon", "var/tmp", "root":
            self.path(directory).mkdir(parents=True)
        self.path("var/tmp").chmod(0o1777)
        shutil.copytree("/etc/ssl/certs", self.path("etc/ssl/certs"), symlinks=True)
        self.path("etc/hosts").write_text("".join(f"{Machines.HOSTS[server]} {name}\n" for name, server in MACHINES.items()))
        self.path("etc/nsswitch.conf").write_text("hosts: files\n")
        self.path("etc/passwd").write_text("root:x:0:0::/:\npontoon:x:999:999::/:\n")
        self.path("etc/group").write_text("root:x:0:\npontoon:x:999:\n")

    def path(self, name):
        return self.root / name.lstrip("/")

    def command(self, *words):
        enter = 'mount --bind $0/etc /etc; mount --bind $0/var /var; cd $0/root; exec "$@"'
        command = ["unshare", "--mount", "env", "-i", f"PATH=/run/bin:{os.environ['PATH']}", "sh", "-ec", enter, self.root, *words]
        return machines.on(MACHINES[self.name], command) if self.name in MACHINES else command

    def shell(self, line, typed=""):
        return run(*self.command("bash", "-euo", "pipefail", "-c", "\n".join([*self.profile, line])), input=typed, stderr=subprocess.STDOUT)

    def type(self, line):
        progress(f"{self.name}# {line}")
        match line.split():
            case ["apt", "install", package]:
                assert f"_{run('pontoon', '--version').split()[1]}-" in package, "the guide installs another version"
                shutil.copy(PACKAGING / "pontoon.toml", self.path("etc/pontoon"))
                self.shell("sh -s configure", (PACKAGING / "debian/postinst").read_text())
            case ["systemctl", "enable", "--now", *_, unit]:
                self.start(unit)
            case ["export", *_]:
                self.profile.append(line)
            case ["redis-cli", *_]:
                programs.await_log(self.name, "ready: ")
                # redis-cli succeeds even if the reply is an error.
                output = self.shell(line, fill_in("<shop.password>\n"))
                assert output.split()[-1] == "OK", output
            case _:
                self.shell(line)

    def start(self, unit):
        text = (PACKAGING / f"debian/{unit}.service").read_text().replace("%t", "/var/run")
        values = lambda key: re.findall(rf"^{key}=[-+]?(.*)", text, re.MULTILINE)
        [user], [start] = values("User"), values("ExecStart")
        variables = [f"AWS_ENDPOINT={store.endpoint}", *" ".join(values("Environment")).split()]
        for file in values("EnvironmentFile"):
            variables += self.path(file).read_text().splitlines()
        for name, file in (credential.split(":") for credential in values("LoadCredential")):
            self.shell(f"install -D --owner {user} --mode 400 {file} /var/credentials/{name}")
            variables.append("CREDENTIALS_DIRECTORY=/var/credentials")
        for name in values("RuntimeDirectory"):
            self.shell(f"install --directory --owner {user} --mode {values('RuntimeDirectoryMode')[0]} /var/run/{name}")
        for line in values("ExecStartPre"):
            self.shell(line)
        as_user = ["setpriv", "--reuid", user, "--regid", user, "--clear-groups", "env", *variables]
        self.services[unit] = programs.spawn(self.name, self.command(*as_user, *start.removeprefix("/usr/bin/").split()))

    def edit(self, name, language, lines):
        file = self.path(name)
        if language == "diff":
            edited = file.read_text().splitlines()
            for line in lines:
                {"-": edited.remove, "+": edited.append}[line[0]](line[1:])
        elif language == "toml":
            edited = lines[:-3] + [line.replace("db1", self.name) for line in lines[-3:]]
        elif file.name == "proxy.env":
            # Unlike in the guide, the proxy gets only one seed, so it has to discover the other servers.
            edited = [re.sub("(PONTOON_SERVERS=db1:7001),.*", r"\1", line) for line in lines]
            assert edited != lines
        else:
            edited = lines
        file.write_text("\n".join(edited) + "\n")
        assert not file.stat().st_mode & 0o007, f"everyone can read the password in {name}"


def fill_in(text):
    text = text.replace("<your key id>", s3.KEY).replace("<your secret key>", s3.SECRET)
    return re.sub(r"<(\w+\.password)>", lambda name: admin.path(f"root/{name[1]}").read_text().strip(), text)


def follow_guide():
    """Executes every code block, on the hosts that its first line names."""
    commands = set()
    for language, heading, body in re.findall(r"```(\w*)\n(.*?)\n(.*?)```", GUIDE, re.DOTALL):
        file, where = re.fullmatch(r"# (?:(/\S+) on|On) (.*)", heading).groups()
        for name in GROUPS.get(where, [where]):
            if file:
                hosts[name].edit(file, language, fill_in(body).splitlines())
                continue
            for line in body.splitlines():
                commands.add(line)
                hosts[name].type(line)
    assert len(commands) <= COMMANDS_MAX, f"the guide has {len(commands)} commands"
    programs.await_log("backup", "base backup stored")
    # The backup page reuses the archiver's user for nightly backups.
    hosts["backup"].shell("set -a; . /etc/pontoon/archive.env; pontoon backup /var/backups/nightly --keep 14")


def check_access():
    """Checks that the cluster rejects incomplete credentials, and that the tools say why."""
    for missing, error in [("CA_CERT_FILE", "needs TLS"), ("PASSWORD_FILE", "NOAUTH"), ("{CA_CERT,PASSWORD}_FILE", "needs TLS")]:
        for tool in "status", "doctor", "wait --timeout 3s", "get greeting", "config", "backup denied", "export denied --for redis-8.8", "drain 1":
            output = admin.shell(f"unset PONTOON_{missing}; ! pontoon {tool}")
            assert error in output.splitlines()[-1] and "responding" not in output, f"{tool} without {missing}: {output}"


def check_names():
    """Checks that tools and clients are sent only to the names that the certificates cover."""
    admin.shell("pontoon config cluster-mode strict")
    for request in "PONTOON MEMBERS", "PONTOON SHARDS", "CLUSTER SLOTS", "CLUSTER NODES", "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster":
        reply = admin.shell(f"pontoon each {request}")
        assert re.search(r"\bdb\d\b", reply) and "0.0.0" not in reply, f"{request}: {reply}"
    admin.shell("pontoon config cluster-mode no")
    for tool in "transfer-leader --timeout 2m", "wait --timeout 2m", "backup first.backup":
        admin.shell(f"pontoon {tool} --servers db2:7001")
    for name in MACHINES:
        admin.shell(f"curl --silent --show-error --fail --cacert ca.pem https://{name}:9001/")
        assert "doesn't cover" not in programs.log(name)


def kill_seed():
    """Kills the proxy's seed between two writes, and then brings it back with an empty disk."""
    client = Connection(6379)
    client.call("AUTH", "shop", fill_in("<shop.password>"))
    admin.shell("pontoon transfer-leader 1 --timeout 2m")
    wait_for("the proxy to find another server", lambda: client.call("PROXY", "WARNINGS") == [])
    assert client.call("INCR", "visits") == b"1"
    hosts["db1"].services["pontoon"].kill()
    hosts["db1"].services["pontoon"].wait()
    assert [client.call("INCR", "visits") for _ in range(3)] == [b"2", b"3", b"4"]

    hosts["db1"].shell("rm -r /var/lib/pontoon/*")
    hosts["db1"].start("pontoon")
    hosts["db2"].services["pontoon"].expected_statuses.add(0)
    admin.shell("pontoon drain 2 --timeout 2m --servers db3:7001")
    assert hosts["db2"].services["pontoon"].wait() == 0
    assert admin.shell("pontoon get visits --timeout 2m --servers db1:7001") == "4\n"
    assert client.call("SET", "last", "write") == b"OK"
    history = lambda: run("pontoon", "history", "s3://backups/orders", "--key", "last")
    wait_for("the archive to have the last write", lambda: "  SET" in history(), errors=AssertionError)


def digest(name):
    return admin.shell(f'REDISCLI_AUTH=$(<"$PONTOON_PASSWORD_FILE") redis-cli --tls --cacert ca.pem -h {name} -p 7001 DEBUG DIGEST').strip()


@pytest.mark.release
@pytest.mark.tools("redis", "minio")
def test_production(pontoon):
    global machines, hosts, admin, programs, store
    os.umask(0o022)
    machines = Machines()
    tempfile.tempdir = "/run"
    # The pontoon user may have no access to the build directory.
    run("install", "-D", pontoon, "/run/bin/pontoon")
    hosts = {name: Host(name) for name in GROUPS["every host"]}
    admin = hosts["admin"]
    with Programs() as programs:
        store = s3.S3(programs, "minio", 9000)
        follow_guide()
        check_access()
        check_names()
        kill_seed()
        compare_digests(["db1", "db3"], digest)
