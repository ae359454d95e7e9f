"""Starts clusters, talks to them, and injects faults. System tests and benchmarks build on this module."""

import argparse
import contextlib
import csv
import functools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

SYSTEM = Path(__file__).resolve().parent
ROOT = SYSTEM.parent.parent
TOOLS = ROOT / "target/tools"
SERVERS = [1, 2, 3]
# Distances from a server's port for clients to its other two ports.
PEER, ADMIN = 1000, 2000
WAIT_SECONDS_MAX = 120
# With these flags, requests on a busy machine wait instead of failing.
PATIENT = ["--request-timeout", "30s"]

os.environ["PATH"] = f"{TOOLS}/redis/bin:{os.environ['PATH']}"


def argument_parser(documentation, port=None):
    """Returns a parser for the path of the program, and for the first port if the servers are on loopback."""
    parser = argparse.ArgumentParser(description=documentation, formatter_class=argparse.RawDescriptionHelpFormatter)
    help_text = "the program; otherwise $PONTOON_CI_BINARY, or cargo makes a debug build"
    parser.add_argument("--pontoon", type=find_program, default=os.environ.get("PONTOON_CI_BINARY", ""), help=help_text)
    if port:
        parser.add_argument("--port", type=int, default=port)
    return parser


def find_program(path):
    if not path:
        run("cargo", "build", "--locked", "--quiet", cwd=ROOT)
    return os.path.abspath(path or ROOT / "target/debug/pontoon")


def keep_data_in_memory():
    tempfile.tempdir = "/dev/shm"


def progress(*words):
    print(*words, file=sys.stderr, flush=True)


def print_header(*titles):
    """Begins a Markdown table."""
    print_row(*titles)
    print_row(*["---"] * len(titles))


def print_row(*cells):
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def wait_for(description, attempt, seconds=WAIT_SECONDS_MAX, errors=OSError):
    """Returns the first true result of `attempt`. The errors, by default those of connections, count as false."""
    deadline, failure = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except errors as error:
            failure = error
        time.sleep(0.1)
    raise TimeoutError(f"waited {seconds} s for {description}") from failure


def eventually(attempt, seconds=WAIT_SECONDS_MAX, errors=OSError):
    """Returns the first result of `attempt`, even a false one."""
    return wait_for("a reply", lambda: [attempt()], seconds, errors)[0]


def run(*command, **options):
    """Runs a program, which must succeed. Returns its output."""
    done = subprocess.run([*map(str, command)], stdout=subprocess.PIPE, text=True, **options)
    assert done.returncode == 0, f"{command} has failed:\n{done.stdout}"
    return done.stdout


@contextlib.contextmanager
def running(command, **options):
    """Runs a program until the end of the `with` block."""
    with subprocess.Popen([*map(str, command)], stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def install(*tools):
    """Installs missing tools into `TOOLS`."""
    run(ROOT / ".ci/install", *tools)


@functools.cache
def preload(library):
    """Compiles a library of preload/, and returns the environment in which a program loads it."""
    # The directory for temporary files may forbid programs.
    built = ROOT / f"target/{library}.so"
    built.parent.mkdir(exist_ok=True)
    # Other tests may be loading the library now.
    with tempfile.TemporaryDirectory(dir=built.parent) as directory:
        run("cc", "-shared", "-fPIC", "-o", f"{directory}/new", SYSTEM / f"preload/{library}.c")
        os.replace(f"{directory}/new", built)
    return {"LD_PRELOAD": built}


def client_command(tool, script, *arguments):
    """Returns the command for a script of clients/, with the libraries of an installed tool."""
    interpreters = {
        ".py": [f"PYTHONPATH={SYSTEM}", TOOLS / tool / "bin/python"],
        ".js": [f"NODE_PATH={TOOLS / tool}/node_modules", "node"],
        # Debian's version of redis-rb warns of what Sidekiq calls.
        ".rb": ["RUBYOPT=-W0", "ruby"],
        ".php": ["php", "-d", "memory_limit=-1"],
    }
    return ["env", *interpreters[Path(script).suffix], SYSTEM / "clients" / script, *arguments]


def run_client(tool, script, *arguments):
    """Runs a script of clients/, which must succeed."""
    subprocess.run(["timeout", "600", *map(str, client_command(tool, script, *arguments))], check=True)


def encode(words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Connection:
    """A client for RESP2. An error reply raises `ConnectionError`."""

    def __init__(self, port, host="127.0.0.1", password=None):
        self.socket = socket.create_connection((host, port), 60)
        self.replies = self.socket.makefile("rb")
        if password:
            self.call("AUTH", password)

    def call(self, *words):
        self.socket.sendall(encode(words))
        return self.read()

    def read(self):
        line = self.replies.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("closed")
        if line[:1] == b"$":
            return None if line[1:2] == b"-" else self.replies.read(int(line[1:]) + 2)[:-2]
        if line[:1] == b"*":
            return [self.read() for _ in range(int(line[1:]))]
        if line[:1] == b"-":
            raise ConnectionError(line.decode().strip())
        return line[1:-2]


def info(port, *sections, **options):
    """Returns the fields of a server's `INFO`. The options are those of `Connection`."""
    text = Connection(port, **options).call("INFO", *sections).decode()
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)


class Programs:
    """Programs in the background, and a temporary directory with their logs. Both end with the `with` block.

    After an exception, the end of each log is printed.
    """

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        self.directory, self.children = Path(tempfile.mkdtemp()), []
        return self

    def __exit__(self, error, *_):
        if error:
            self.print_logs()
        for child in self.children:
            child.kill()
            child.wait()
        shutil.rmtree(self.directory)

    def spawn(self, name, command, **options):
        with open(self.directory / f"{name}.log", "a") as log:
            self.children.append(subprocess.Popen([*map(str, command)], **{"stdout": log, "stderr": log, **options}))
        return self.children[-1]

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def await_log(self, name, text):
        wait_for(f"{name} to say {text!r}", lambda: text in self.log(name))

    def print_logs(self):
        for path in sorted(self.directory.glob("*.log")):
            for line in self.log(path.stem).splitlines()[-20:]:
                progress(f"  {path.stem}: {line[:400]}")


class Cluster(Programs):
    """Servers that come and go, all with these flags. Server N has the port `port` + N, and the proxy has `port`.

    Begin with `bootstrap`, with `up`, or with `start(1)` for a single server.
    """

    def __init__(self, binary, port, *flags, password=None):
        self.binary, self.port, self.flags, self.password = binary, port, flags, password
        self.environment = {**os.environ, **({"PONTOON_PASSWORD": password} if password else {})}
        self.processes, self.supervisor = {}, None

    def __exit__(self, *error):
        if self.supervisor:
            self.supervisor.terminate()
            self.supervisor.wait()
        super().__exit__(*error)

    def servers(self):
        return SERVERS if self.supervisor else list(self.processes)

    def endpoint(self, server):
        """Returns a server's host, and its port for clients."""
        return "127.0.0.1", self.port + server

    def address(self, server, distance=0):
        host, port = self.endpoint(server)
        return f"{host}:{port + distance}"

    def addresses(self):
        return ",".join(map(self.address, self.servers()))

    def ports(self):
        return [self.endpoint(server)[1] for server in self.servers()]

    def start(self, server, *flags, env=None, **options):
        """Starts a server. `env` has additional variables, and the options are those of `Popen`."""
        command = [self.binary, "serve", "--data", self.directory / str(server), "--listen", self.address(server)]
        command += ["--peer-listen", self.address(server, PEER), "--admin-listen", self.address(server, ADMIN)]
        environment = {**self.environment, **(env or {})}
        self.processes[server] = self.spawn(server, [*command, *self.flags, *flags], env=environment, **options)

    def start_initial_member(self, server, *flags, **options):
        initial_members = ",".join(f"{initial_member}={self.address(initial_member, PEER)}" for initial_member in SERVERS)
        self.start(server, "--id", server, "--cluster", initial_members, *flags, **options)

    def bootstrap(self):
        """Starts three servers, and waits until they are healthy."""
        for server in SERVERS:
            self.start_initial_member(server)
        self.run("wait")

    def join(self, server):
        self.start(server, "--join", ",".join(self.address(other, PEER) for other in self.processes if other != server))

    def start_for_split(self, servers, contact=1):
        """Starts servers that wait for a split of the shard of `contact`, and waits until they are its members."""
        for server in servers:
            self.start(server, "--join", self.address(contact, PEER), "--for-split")
        wanted = {self.address(server).encode() for server in servers}
        wait_for("the new servers", lambda: wanted <= {member[2] for member in self.call(contact, "PONTOON", "MEMBERS")})

    def split(self, servers, at=8192, contact=1):
        """Splits the shard of `contact` at this slot. `servers` are new, and as many as it has voters. Sets `strict`."""
        self.start_for_split(servers, contact)
        self.call(contact, "CONFIG", "SET", "cluster-mode", "strict")
        command = ["split", "--at", at, "--accept-reordering", "--skip-logins", "--servers", self.address(contact), "--timeout", "10m"]
        return run(self.binary, *command, env=self.environment)

    def up(self, *flags):
        """Starts three servers and a proxy with `pontoon up`, which restarts a killed server."""
        command = [self.binary, "up", "--dir", self.directory / "data", "--port", self.port + 1, "--proxy-port", self.port]
        self.supervisor = self.spawn("up", [*command, "--", *self.flags, *flags], env=self.environment)
        wait_for("three servers", lambda: self.supervisor.poll() is not None or "redis-cli" in self.log("up"))
        assert self.supervisor.poll() is None, "pontoon up has ended"

    def start_proxy(self, *flags, servers=None):
        """Starts a proxy, and waits until it serves. Its metrics have the port `port` + `ADMIN`."""
        command = [self.binary, "proxy", "--servers", servers or self.addresses(), "--listen", f"127.0.0.1:{self.port}"]
        process = self.spawn("proxy", [*command, "--admin-listen", f"127.0.0.1:{self.port + ADMIN}", *flags], env=self.environment)
        wait_for("the proxy", lambda: Connection(self.port, password=self.password).call("SET", "ready", "yes"))
        return process

    def proxy_samples(self, name):
        """Returns the lines of the proxy's metrics that begin with `pontoon_proxy_` and this name."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port + ADMIN}/metrics") as page:
            return [line for line in page.read().decode().splitlines() if line.startswith(f"pontoon_proxy_{name}")]

    def start_load(self, *flags):
        """Starts `pontoon bench`. It runs for an hour, or until it's killed."""
        return self.spawn("load", [self.binary, "bench", "--seconds", 3600, *flags], env=self.environment)

    def run(self, *command):
        """Runs a command of `pontoon` on the cluster, and returns its output."""
        return run(self.binary, *command, "--servers", self.addresses(), "--timeout", "10m", env=self.environment)

    def call(self, server, *words):
        host, port = self.endpoint(server)
        return Connection(port, host, self.password).call(*words)

    def info(self, server, section="raft"):
        host, port = self.endpoint(server)
        return eventually(lambda: info(port, section, host=host, password=self.password))

    def leader(self, among=None):
        is_leader = lambda server: self.info(server)["raft_role"] == "leader"
        return wait_for("a leader", lambda: next(filter(is_leader, among or self.servers()), None))

    def await_voters(self, gone=b""):
        """Waits until all running servers vote, and the one with the id `gone` isn't a member any more."""

        def is_complete():
            members = {member[0]: member[1] for member in self.call(self.servers()[0], "PONTOON", "MEMBERS")}
            return list(members.values()) == [b"voter"] * len(self.servers()) and gone not in members

        wait_for("the voters", is_complete, 1800)

    def stop(self, server, how=signal.SIGKILL):
        process = self.processes.pop(server)
        process.send_signal(how)
        process.wait()

    @contextlib.contextmanager
    def frozen(self, server):
        """Halts a server until the end of the `with` block. Its connections stay open."""
        self.processes[server].send_signal(signal.SIGSTOP)
        yield
        self.processes[server].send_signal(signal.SIGCONT)

    def kill_each_in_turn(self):
        """Kills each server of `up` once. So the leader dies at least once, and so does the proxy's server."""
        roles = lambda: sorted(self.info(server)["raft_role"] for server in SERVERS)
        for victim in SERVERS:
            time.sleep(2)
            # The last victim must be back, so that a majority stays.
            wait_for("three servers", lambda: roles() == ["follower", "follower", "leader"])
            os.kill(int(self.info(victim, "server")["process_id"]), signal.SIGKILL)


# Namespaces keep the network, the mounts and the processes apart from the real machine. They end with the command.
ISOLATED = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


def run_isolated(title, arguments, seconds):
    """Runs this script again in new namespaces, with further arguments. Returns the JSON that it prints, and whether it passed."""
    # A script that runs out of time can't remove its own directory.
    with tempfile.TemporaryDirectory() as directory:
        command = [*ISOLATED, sys.executable, *sys.argv, *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=seconds, env={**os.environ, "TMPDIR": directory})
    progress(f"{result.stderr}{title}: {'FAILED' if result.returncode else 'done'}")
    return json.loads(result.stdout or "{}"), result.returncode == 0


class Machines:
    """Three machines that can fail, each a network namespace, and numbered like `SERVERS`.

    The calling process plays a fourth machine, that of the application. It must have been started by `run_isolated`.
    """

    HOSTS = {1: "10.0.0.1", 2: "10.0.0.2", 3: "10.0.0.3"}
    OWN_HOST = "10.0.0.100"
    # The DNS name of all three.
    NAME = "store.test"

    def __init__(self):
        run("mount", "-t", "tmpfs", "run", "/run")
        Path("/run/hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{host} {self.NAME}\n" for host in self.HOSTS.values()))
        run("mount", "--bind", "/run/hosts", "/etc/hosts")
        run("ip", "-batch", "-", input=f"link set lo up\nlink add name switch up type bridge\naddress add {self.OWN_HOST}/24 dev switch\n")
        for host in self.HOSTS.values():
            run("ip", "netns", "add", host)
            run(*f"ip link add name to-{host} up master switch type veth peer name eth0 netns {host}".split())
            run("ip", "-n", host, "-batch", "-", input=f"link set lo up\nlink set eth0 up\naddress add {host}/24 dev eth0\n")

    def on(self, machine, command):
        """Returns a command that runs `command` on a machine."""
        return ["ip", "netns", "exec", self.HOSTS[machine], *command]

    def processes(self, machine):
        return [*map(int, run("ip", "netns", "pids", self.HOSTS[machine]).split())]

    def kill(self, machine, how=signal.SIGKILL):
        processes = self.processes(machine)
        assert processes, f"nothing runs on machine {machine}"
        for process in processes:
            os.kill(process, how)

    def drain(self, machine):
        self.kill(machine, signal.SIGTERM)

    def silent(self, machine):
        self.drop(machine, "10.0.0.0/24")

    def cut(self, machine):
        self.drop(machine, ",".join(host for other, host in self.HOSTS.items() if other != machine))

    def drop(self, machine, others):
        rules = f"""table ip fault {{
            chain input {{ type filter hook input priority 0; ip saddr {{ {others} }} drop; }}
            chain output {{ type filter hook output priority 0; ip daddr {{ {others} }} drop; }}
        }}\n"""
        run(*self.on(machine, ["nft", "--file", "-"]), input=rules)


class ClusterOnMachines(Cluster):
    """Three servers, each on its own machine. They and the proxy have the same port."""

    def __init__(self, machines, program, port, *flags):
        super().__init__(program, port, "--insecure", *flags)
        self.machines = machines
        self.environment["PONTOON_SECRET"] = os.urandom(16).hex()

    def endpoint(self, server):
        return Machines.HOSTS[server], self.port

    def spawn(self, name, command, **options):
        return super().spawn(name, self.machines.on(name, command) if name in SERVERS else command, **options)


def redis_benchmark(port, words, requests, keys=100_000, in_flight=16):
    """Returns the requests per second by test, with 50 clients and `in_flight` requests in flight each.

    `words` is a command, or options. Without a command, redis-benchmark runs its own tests.
    """
    output = run("redis-benchmark", "-p", port, "-c", 50, "-P", in_flight, "-r", keys, "-n", requests, "--csv", *words)
    return {test[0]: float(test[1]) for test in list(csv.reader(output.splitlines()))[1:]}


def store_megabytes(port, megabytes):
    """Stores values of 100 kB."""
    connection = eventually(lambda: Connection(port))
    for number in range(megabytes * 10):
        connection.call("SET", f"preload-{number}", os.urandom(50_000).hex())


def store_leaderboard(port, members):
    """Fills the sorted set `board`. Its members match `player:__rand_int__` of redis-benchmark."""
    connection = Connection(port)
    for first in range(0, members, 1000):
        pairs = ((number, f"player:{number:012}") for number in range(first, min(first + 1000, members)))
        connection.call("ZADD", "board", *(word for pair in pairs for word in pair))
