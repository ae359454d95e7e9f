"""Containers without a container engine: processes with their own network, host names, user and read-only root.

The calling process must have its own namespaces for network, mounts and processes. All files are in memory, and end with it.
"""

import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import cluster

WORK = Path("/run/deploy")
WAIT_SECONDS_MAX = 240
# The file has a fixed size, so that one write replaces it.
HOSTS_BYTES = 4096


def run(*command, **options):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def step(text, began=time.monotonic()):
    print(f"{time.monotonic() - began:4.0f} s  {text}", flush=True)


def wait_for(description, attempt):
    return cluster.wait_for(description, attempt, WAIT_SECONDS_MAX)


def spawn(name, command, **options):
    """Starts a program. Its output is appended to the log with this name."""
    with open(WORK / f"{name}.log", "a") as log:
        return subprocess.Popen(list(map(str, command)), **{"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options})


def in_background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def give_up(error):
    """Ends the test, from any thread."""
    for log in sorted(WORK.glob("*.log")):
        print(f"--- {log.stem}", *(line[:400] for line in log.read_text().splitlines()[-25:]), sep="\n", file=sys.stderr)
    sys.__excepthook__(type(error), error, error.__traceback__)
    os._exit(1)


class Image:
    """The settings in the last stage of the Containerfile. A program that is built already takes the place of the first stage."""

    def __init__(self, program):
        stage = Path("Containerfile").read_text().rsplit("\nFROM ", 1)[1]
        lines = dict(re.findall(r"^([A-Z]+) (.*)", stage, re.MULTILINE))
        self.user = lines["USER"]
        self.environment = dict(pair.split("=") for pair in lines["ENV"].split())
        self.entrypoint, self.command = json.loads(lines["ENTRYPOINT"]), json.loads(lines["CMD"])
        self.health_check = json.loads(lines["HEALTHCHECK"].split(" CMD ")[1])
        self.own_folders = re.findall(r" (/\w+)", lines["RUN"])
        self.program = Path(program).resolve()


class Network:
    """A bridge, and the names of the hosts on it."""

    def __init__(self):
        sys.excepthook = lambda _, error, __: give_up(error)
        threading.excepthook = lambda failure: give_up(failure.exc_value)
        os.umask(0o022)
        # Servers refuse writes if a disk has little room.
        run("mount", "-t", "tmpfs", "-o", "size=32g,mode=755", "run", "/run")
        (WORK / "etc").mkdir(parents=True)
        (WORK / "etc/nsswitch.conf").write_text("hosts: files\n")
        (WORK / "etc/hosts").touch()
        self.publish({})
        self.numbers = itertools.count(2)
        run("ip", "-batch", "-", input="link set lo up\nlink add name switch up type bridge\naddress add 10.0.0.1/24 dev switch\n")

    def publish(self, addresses):
        """Replaces all names."""
        lines = "".join(f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **addresses}.items())
        with open(WORK / "etc/hosts", "r+") as hosts:
            hosts.write(lines.ljust(HOSTS_BYTES, "\n"))


class Host:
    """A network namespace, with an address that no other one has had."""

    def __init__(self, network):
        number = next(network.numbers)
        self.name, self.address = f"host{number}", f"10.0.0.{number}"
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", "name", self.name, "up", "master", "switch", "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "-n", self.name, "-batch", "-", input=f"link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0\n")
        self.enter = ["nsenter", f"--net=/run/netns/{self.name}"]

    def unplug(self):
        """From now on, packets for this host vanish."""
        run("ip", "link", "set", self.name, "down")


class Container:
    """The image on a host. `mounts` has a folder and whether it's read-only, for each path in the container."""

    def __init__(self, name, image, host, environment, mounts, user=None):
        self.name, self.image, self.host = name, image, host
        self.environment = {"PATH": "/usr/local/bin", **image.environment, **environment}
        self.root, self.process = WORK / f"root-{host.name}-{name}", None
        libraries = [path for path in ("/lib", "/lib64", "/usr/lib") if os.path.exists(path)]
        shared = {path: (path, True) for path in libraries} | {"/etc": (WORK / "etc", True), "/proc": ("/proc", False)}
        script = []
        # The root belongs to another user, so the container can't write there.
        for path, (source, is_read_only) in (shared | mounts | {"/usr/local/bin/pontoon": (image.program, True)}).items():
            target = self.root / path[1:]
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir() if os.path.isdir(source) else target.touch()
            script.append(f"mount --bind -o {'ro' if is_read_only else 'rw'} '{source}' {target}")
        run("sh", "-ec", "\n".join(script))
        self.enter = [shutil.which(host.enter[0]), *host.enter[1:], shutil.which("chroot"), f"--userspec={user or image.user}", self.root]

    def start(self, arguments):
        command = [*self.enter, *self.image.entrypoint, *(arguments or self.image.command)]
        self.process = spawn(self.name, command, env=self.environment)

    def execute(self, command):
        """Runs another command in the container. Returns whether it succeeds."""
        return spawn(f"{self.name}-exec", [*self.enter, *command], env=self.environment).wait() == 0

    def output(self, *command):
        return run(*self.enter, *command, env=self.environment)

    def stop(self, seconds):
        self.process.terminate()
        assert self.process.wait(seconds) == 0, f"{self.name} has failed while it stopped"


def members(container, count):
    """Returns the ids of the servers by host, once there are `count` healthy voters and no other members."""

    def voters():
        container.output("pontoon", "wait", "--timeout", f"{WAIT_SECONDS_MAX}s")
        table = subprocess.run([*container.enter, "pontoon", "status"], env=container.environment, capture_output=True, text=True).stdout
        rows = re.findall(r"^([\w-]+)\S*:7001 +(\d+) +(?:leader|follower)", table, re.MULTILINE)
        return len(rows) == count and {host: int(number) for host, number in rows}

    return wait_for(f"{count} voters", voters)


class Load:
    """`load.py`, on the host of a proxy."""

    keys = (f"load:{number}" for number in itertools.count())

    def __init__(self, host, port, password):
        self.command = [*host.enter, sys.executable, "-B", Path(__file__).with_name("load.py"), port, next(Load.keys)]
        self.environment = {**os.environ, "REDISCLI_AUTH": password}

    def __enter__(self):
        self.process = spawn("load", self.command, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout.readline() == "writing\n", "the load doesn't start"
        return self

    def __exit__(self, error, *_):
        if not error:
            step("  " + self.process.communicate(timeout=WAIT_SECONDS_MAX)[0].strip())
            assert self.process.returncode == 0, "the application has noticed a fault"
