"""Runs the services of compose.yaml, as `docker-compose config` reads them: compose.py PROGRAM"""

import contextlib
import json
import os
import shutil
import sys

from containers import WORK, Container, Host, Image, Load, Network, members, run, step, wait_for

SERVERS = ["server-1", "server-2", "server-3"]


class Compose:
    def __init__(self, program):
        self.network, self.image, self.running = Network(), Image(program), {}
        self.is_dns_stale = False
        self.services = json.loads(run("docker-compose", "config", "--format", "json"))["services"]

    def start(self, name):
        service = self.services[name]
        for needed, dependency in service.get("depends_on", {}).items():
            assert dependency["condition"] == "service_completed_successfully"
            assert self.create(needed).process.wait() == 0, f"{needed} has failed"
        self.running[name] = self.create(name)
        self.publish()

    def create(self, name):
        service = self.services[name]
        mounts = {mount["target"]: (self.volume(mount), mount.get("read_only")) for mount in service["volumes"]}
        container = Container(name, self.image, Host(self.network), service.get("environment", {}), mounts)
        container.start(service["command"])
        return container

    def volume(self, mount):
        folder = WORK / mount["source"]
        if not folder.exists():
            folder.mkdir(0o700)
            if mount["target"] in self.image.own_folders:
                os.chown(folder, *map(int, self.image.user.split(":")))
        return folder

    def stop(self, name):
        container = self.running[name]
        container.stop(60)
        container.host.unplug()
        del self.running[name]
        self.publish()

    def publish(self):
        if not self.is_dns_stale:
            self.network.publish({name: container.host.address for name, container in self.running.items()})

    @contextlib.contextmanager
    def stale_dns(self):
        """Names keep their addresses, as in a cache."""
        self.is_dns_stale = True
        yield
        self.is_dns_stale = False
        self.publish()

    def await_check(self, name):
        test = self.services[name].get("healthcheck", {}).get("test")
        wait_for(f"a healthy {name}", lambda: self.running[name].execute(test[1:] if test else self.image.health_check))

    def await_health(self):
        for name in self.running:
            self.await_check(name)
        return members(self.running["proxy"], len(SERVERS))


compose = Compose(sys.argv[1])
step("Compose: the first start")
for name in ["proxy", *SERVERS]:
    compose.start(name)
assert compose.await_health() == dict(zip(SERVERS, [1, 2, 3]))
password = (WORK / "secrets/password").read_text().strip()
proxy, port = compose.running["proxy"], compose.services["proxy"]["ports"][0]["target"]
proxy.output("pontoon", "put", "greeting", "hello", "--servers", f"proxy:{port}", "--timeout", "1m")

step("Compose: a server gets a new address, which DNS doesn't know")
with compose.stale_dns():
    compose.stop("server-2")
    compose.start("server-2")
    compose.await_check("server-2")
compose.await_health()

step("Compose: the first server loses its volume, and joins before DNS knows its address")
with Load(proxy.host, port, password):
    with compose.stale_dns():
        compose.stop("server-1")
        shutil.rmtree(WORK / "data-1")
        compose.start("server-1")
        compose.await_check("server-1")
    assert compose.await_health() == dict(zip(SERVERS, [4, 2, 3]))

step("Compose: all servers come back with new addresses, and the proxy finds them")
for action in compose.stop, compose.start:
    for name in SERVERS:
        action(name)
assert compose.await_health() == dict(zip(SERVERS, [4, 2, 3]))
assert proxy.output("pontoon", "get", "greeting", "--servers", f"proxy:{port}", "--timeout", "1m") == "hello\n"
step("Compose: passed")
