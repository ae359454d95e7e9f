"""Starts clusters, talks to them, and injects faults. System tests and benchmarks build on this module."""

import collections
import contextlib
import functools
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SYSTEM = Path(__file__).resolve().parent
ROOT = SYSTEM.parent.parent
TOOLS = ROOT / "target/tools"
SERVERS = [1, 2, 3]
# The proxy's port, as in the manual. It's always free, because each test has its own network.
PORT = 7000
# The offsets of a server's peer and admin ports from its client port.
PEER, ADMIN = 1000, 2000
WAIT_SECONDS_MAX = 120
# A digest reads the whole dataset, which can be many gigabytes.
DIGEST_SECONDS_MAX = 600
# With these flags, requests on a busy machine wait instead of failing.
PATIENT = ["--request-timeout", "30s"]

os.environ["PATH"] = f"{TOOLS}/redis/bin:{os.environ['PATH']}"


def progress(*words):
    print(*words, file=sys.stderr, flush=True)


def print_header(*titles):
    """Starts a Markdown table."""
    print()
    print_row(*titles)
    print_row(*["---"] * len(titles))


def print_row(*cells):
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def wait_for(description, attempt, seconds=WAIT_SECONDS_MAX, errors=OSError):
    """Retries `attempt` until it returns a true value, and returns that value. Ignores the exceptions in `errors`."""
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
    """Retries `attempt` until it raises none of the `errors`, and returns its result."""
    return wait_for("a reply", lambda: [attempt()], seconds, errors)[0]


def run(*command, **options):
    """Runs a program, which must succeed. Returns its output."""
    done = subprocess.run([*map(str, command)], stdout=subprocess.PIPE, text=True, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout}"
    return done.stdout


@contextlib.contextmanager
def running(command, **options):
    """Runs a program until the end of the `with` block."""
    with subprocess.Popen([*map(str, command)], stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def disk_bytes(directory):
    # Ignore the exit status, because `du` fails if a file is deleted while it's running.
    return int(subprocess.run(["du", "-s", "-B1", directory], capture_output=True).stdout.split()[0])


def install(*tools):
    """Installs missing tools into `TOOLS`."""
    # Parallel tests may need the same tool.
    run("flock", "--close", SYSTEM, ROOT / ".ci/install", *tools)


@functools.cache
def compiled(source, name, *flags):
    """Compiles a C file, and returns the path of the result."""
    # The temporary directory may be mounted with `noexec`.
    built = ROOT / "target" / name
    built.parent.mkdir(exist_ok=True)
    # Other tests may be using the file now.
    with tempfile.TemporaryDirectory(dir=built.parent) as directory:
        run("cc", *flags, "-o", f"{directory}/new", source)
        os.replace(f"{directory}/new", built)
    return built


def preload(library):
    """Compiles a library in preload/, and returns the environment variables that load it."""
    return {"LD_PRELOAD": compiled(SYSTEM / f"preload/{library}.c", f"{library}.so", "-shared", "-fPIC")}


def client_command(tool, script, *arguments):
    """Returns the command for a script in clients/, with the libraries of an installed tool."""
    interpreters = {
        ".py": [f"PYTHONPATH={SYSTEM}", TOOLS / tool / "bin/python"],
        ".js": [f"NODE_PATH={TOOLS / tool}/node_modules", "node"],
        # Debian's version of redis-rb warns about Sidekiq's deprecated calls.
        ".rb": ["RUBYOPT=-W0", "ruby"],
        ".php": ["php", "-d", "memory_limit=-1"],
        ".go": [
            *["GO111MODULE=off", "CGO_ENABLED=0", f"GOPATH={TOOLS / tool}/gocode", f"GOCACHE={TOOLS / tool}/cache"],
            *[TOOLS / tool / "go/bin/go", "run"],
        ],
    }
    return ["env", *interpreters[Path(script).suffix], SYSTEM / "clients" / script, *arguments]


def run_client(tool, script, *arguments):
    """Runs a script in clients/, which must succeed."""
    subprocess.run(["timeout", "600", *map(str, client_command(tool, script, *arguments))], check=True)


def encode(words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Connection:
    """A client for RESP2. An error reply raises `ConnectionError`."""

    def __init__(self, port, host="127.0.0.1", password=None, timeout=60):
        self.socket = socket.create_connection((host, port), timeout)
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
    """Returns the fields of a server's `INFO`. The options are passed to `Connection`."""
    text = Connection(port, **options).call("INFO", *sections).decode()
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)


def compare_digests(replicas, digest):
    """Fails unless all replicas have the same hash at a common log index. `digest` sends `DEBUG DIGEST` to a replica."""

    def at_same_index():
        with ThreadPoolExecutor(len(replicas)) as threads:
            digests = dict(zip(replicas, threads.map(digest, replicas)))
        assert all(re.fullmatch(r"\d+:[0-9a-f]{32}", text) for text in digests.values()), f"invalid digests: {digests}"
        if len({text.partition(":")[0] for text in digests.values()}) > 1:
            raise TimeoutError(f"the log indexes differ: {digests}")
        return digests

    digests = wait_for("digests at the same log index", at_same_index, DIGEST_SECONDS_MAX)
    assert len(set(digests.values())) == 1, f"the replicas have diverged: {digests}"


def panics(logs):
    return [f"{log.name}: {text}" for log in logs for text in re.findall(r"panicked at .*\n?.*", log.read_text(errors="replace"))]


class Process(subprocess.Popen):
    """A child process that knows whether the test has asked it to exit."""

    def __init__(self, name, command, **options):
        super().__init__([*map(str, command)], **options)
        # A test that stops the process without a signal, as with `pontoon drain`, adds the status here.
        self.name, self.expected_statuses = name, set()

    def send_signal(self, how):
        if self.poll() is None:
            self.expected_statuses |= {signal.SIGKILL: {-how}, signal.SIGTERM: {0, -how}}.get(how, set())
        super().send_signal(how)

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def has_crashed(self):
        is_service = {"serve", "proxy", "archive", "up"} & set(self.args)
        return is_service and self.poll() not in {None, *self.expected_statuses}


class Programs:
    """Background processes, and a temporary directory for their logs. Both last until the end of the `with` block.

    The block fails if any process has panicked, or if a server, proxy or archiver has exited unexpectedly.
    After a failure, the tail of each log is printed.
    """

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        self.directory, self.children = Path(tempfile.mkdtemp()), []
        return self

    def __exit__(self, error, *_):
        with contextlib.ExitStack() as steps:
            # These run in reverse order, even after a failure, whose cause may well be a crash.
            steps.callback(shutil.rmtree, self.directory)
            steps.push(lambda failure, *_: self.print_logs() if error or failure else None)
            steps.callback(self.check_crashes)
            steps.callback(self.stop_all)
            if not error:
                self.check_final_state()

    def check_final_state(self):
        """Lets a subclass inspect the processes before they are stopped."""

    def stop_all(self, keep=()):
        # Clients stop before the servers that they depend on.
        for child in reversed(self.children):
            if child not in keep:
                # `pontoon up` needs a chance to stop its servers.
                child.send_signal(signal.SIGTERM if "up" in child.args else signal.SIGKILL)
                child.wait()

    def crashes(self):
        exits = [f"process {child.name} exited with status {child.returncode}" for child in self.children if child.has_crashed()]
        return exits + panics(self.logs())

    def check_crashes(self):
        crashes = self.crashes()
        assert not crashes, "\n".join(["unexpected exit or panic:", *crashes])

    def spawn(self, name, command, **options):
        with open(self.directory / f"{name}.log", "a") as log:
            self.children.append(Process(name, command, **{"stdout": log, "stderr": log, **options}))
        return self.children[-1]

    def logs(self):
        """Returns the paths of all logs, including the server logs of `pontoon up`."""
        return sorted([*self.directory.glob("*.log"), *self.directory.glob("*/server-*.log*")])

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def await_log(self, name, text):
        wait_for(f"{name} to log {text!r}", lambda: text in self.log(name))

    def print_logs(self):
        for path in self.logs():
            for line in path.read_text(errors="replace").splitlines()[-20:]:
                progress(f"  {path.stem}: {line[:400]}")


class Cluster(Programs):
    """Servers that share these flags. The proxy listens on `port`, and server N on `port` + N.

    Start them with `bootstrap` or `up`, or start a single server with `start(1)`. At the end of the `with` block,
    the running replicas of each shard must have the same digest, unless the test has called `skip_digests`.
    """

    def __init__(self, binary, port, *flags, password=None):
        self.binary, self.port, self.flags, self.password = binary, port, flags, password
        self.environment = {**os.environ, **({"PONTOON_PASSWORD": password} if password else {})}
        self.processes, self.supervisor = {}, None
        self.had_several_servers, self.skip_reason, self.plants_difference = False, None, False
        # How many times the test and its clients send SIGKILL to a server of `pontoon up`.
        self.expected_kills = 0

    def skip_digests(self, reason):
        """Turns off the final comparison of the replicas. Crashes still fail the test."""
        self.skip_reason = reason

    def crashes(self):
        output = "".join(map(self.log, {child.name for child in self.children if "up" in child.args}))
        deaths = re.findall(r"server \d+ died \(.*", output)
        is_expected = len(deaths) <= self.expected_kills and all("(killed by SIGKILL)" in death for death in deaths)
        return super().crashes() + ([] if is_expected else deaths)

    def check_final_state(self):
        if self.supervisor:
            # Once a server responds, `pontoon up` has reported all of its deaths.
            for server in self.servers():
                eventually(lambda: self.check_crashes() or self.call(server, "PING"))
        alarms = [log.name for log in self.logs() if "the replicas have diverged" in log.read_text(errors="replace")]
        assert self.plants_difference or not alarms, f"the replicas have diverged: see {alarms}"
        if self.skip_reason:
            progress(f"not comparing digests: {self.skip_reason}")
        elif self.supervisor or self.had_several_servers:
            self.stop_all(keep=[self.supervisor, *self.processes.values()])
            self.check_replicas()

    def check_replicas(self):
        """Compares the digests of each shard's running servers. No client may be writing."""

        def ask(server, *words):
            # There's no point in waiting for a server that has crashed.
            self.check_crashes()
            return self.call(server, *words, timeout=DIGEST_SECONDS_MAX).decode()

        shards, advice = collections.defaultdict(dict), "restart the stopped servers, or call `skip_digests`"
        for server in self.servers():
            wait_for(f"server {server} to join", lambda: re.search(r"raft_cluster_id:\w", ask(server, "INFO", "raft")))
            fields = self.info(server)
            shards[fields.get("raft_shard", "0")][server] = int(fields["raft_members"])
        assert shards, f"no replicas are left to compare: {advice}"
        for shard, member_counts in shards.items():
            if len(member_counts) > 1:
                compare_digests([*member_counts], lambda server: ask(server, "DEBUG", "DIGEST"))
            else:
                assert [*member_counts.values()] == [1], f"only one replica of shard {shard} is left to compare: {advice}"

    def servers(self):
        if self.supervisor:
            return sorted(int(log.stem.removeprefix("server-")) for log in self.directory.glob("*/server-*.log"))
        return list(self.processes)

    def endpoint(self, server):
        """Returns a server's host and client port."""
        return "127.0.0.1", self.port + server

    def address(self, server, offset=0):
        host, port = self.endpoint(server)
        return f"{host}:{port + offset}"

    def addresses(self):
        return ",".join(map(self.address, self.servers()))

    def ports(self):
        return [self.endpoint(server)[1] for server in self.servers()]

    def start(self, server, *flags, env=None, launcher=(), **options):
        """Starts a server. `env` adds environment variables, `launcher` precedes the command, and the options are passed to `Popen`."""
        command = [*launcher, self.binary, "serve", "--data", self.directory / str(server), "--listen", self.address(server)]
        command += ["--peer-listen", self.address(server, PEER), "--admin-listen", self.address(server, ADMIN)]
        environment = {**self.environment, **(env or {})}
        self.processes[server] = self.spawn(server, [*command, *self.flags, *flags], env=environment, **options)
        self.had_several_servers |= len(self.processes) > 1

    def start_initial_member(self, server, *flags, **options):
        initial_members = ",".join(f"{initial_member}={self.address(initial_member, PEER)}" for initial_member in SERVERS)
        self.start(server, "--id", server, "--cluster", initial_members, *flags, **options)

    def bootstrap(self, **options):
        """Starts three servers, and waits until they are healthy. The options are passed to `start`."""
        for server in SERVERS:
            self.start_initial_member(server, **options)
        self.run("wait")

    def join(self, server):
        self.start(server, "--join", ",".join(self.address(other, PEER) for other in self.processes if other != server))

    def start_for_split(self, servers, contact=1):
        """Adds servers to `contact`'s shard in preparation for a split, and waits until they have joined."""
        for server in servers:
            self.start(server, "--join", self.address(contact, PEER), "--for-split")
        wanted = {self.address(server).encode() for server in servers}
        wait_for("the new servers", lambda: wanted <= {member[2] for member in self.call(contact, "PONTOON", "MEMBERS")})

    def split(self, servers, at=8192, contact=1):
        """Enables strict cluster mode, and splits `contact`'s shard at a slot. Needs one new server per voter."""
        self.start_for_split(servers, contact)
        self.call(contact, "CONFIG", "SET", "cluster-mode", "strict")
        command = ["split", "--at", at, "--accept-reordering", "--skip-logins", "--servers", self.address(contact), "--timeout", "10m"]
        return run(self.binary, *command, env=self.environment)

    def up(self, *flags):
        """Starts three servers and a proxy with `pontoon up`, which restarts a killed server."""
        command = [self.binary, "up", "--dir", self.directory / "data", "--port", self.port + 1, "--proxy-port", self.port]
        self.supervisor = self.spawn("up", [*command, "--", *self.flags, *flags], env=self.environment)
        wait_for("three servers", lambda: self.supervisor.poll() is not None or "Ctrl-C stops" in self.log("up"))
        assert self.supervisor.poll() is None, "pontoon up has exited"

    def start_proxy(self, *flags, servers=None):
        """Starts a proxy, and waits until it's ready. It serves metrics on `port` + `ADMIN`."""
        command = [self.binary, "proxy", "--servers", servers or self.addresses(), "--listen", f"127.0.0.1:{self.port}"]
        process = self.spawn("proxy", [*command, "--admin-listen", f"127.0.0.1:{self.port + ADMIN}", *flags], env=self.environment)
        wait_for("the proxy", lambda: Connection(self.port, password=self.password).call("SET", "ready", "yes"))
        return process

    def proxy_samples(self, name, admin_address=None):
        """Returns the lines of the proxy's metrics that begin with `pontoon_proxy_` and this name."""
        admin_address = admin_address or f"127.0.0.1:{self.port + ADMIN}"
        with urllib.request.urlopen(f"http://{admin_address}/metrics") as page:
            return [line for line in page.read().decode().splitlines() if line.startswith(f"pontoon_proxy_{name}")]

    def start_load(self, *flags):
        """Starts `pontoon bench`. It runs for an hour, or until it's killed."""
        return self.spawn("load", [self.binary, "bench", "--seconds", 3600, *flags], env=self.environment)

    def run(self, *command):
        """Runs a `pontoon` subcommand against the cluster, and returns its output."""
        return run(self.binary, *command, "--servers", self.addresses(), "--timeout", "10m", env=self.environment)

    def call(self, server, *words, **options):
        host, port = self.endpoint(server)
        return Connection(port, host, self.password, **options).call(*words)

    def info(self, server, section="raft"):
        host, port = self.endpoint(server)
        return eventually(lambda: info(port, section, host=host, password=self.password))

    def leader(self, among=None):
        is_leader = lambda server: self.info(server)["raft_role"] == "leader"
        return wait_for("a leader", lambda: next(filter(is_leader, among or self.servers()), None))

    def await_voters(self, gone=b""):
        """Waits until all running servers are voters, and the member with the id `gone` has been removed."""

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
        """Suspends a server until the end of the `with` block. Its connections stay open."""
        self.processes[server].send_signal(signal.SIGSTOP)
        yield
        self.processes[server].send_signal(signal.SIGCONT)

    def kill(self, *servers):
        """Kills servers that were started by `up`, which then restarts them."""
        self.expected_kills += len(servers)
        for process in [int(self.info(server, "server")["process_id"]) for server in servers]:
            os.kill(process, signal.SIGKILL)

    def kill_each_in_turn(self):
        """Kills each server of `up` once, which is sure to hit both the leader and the proxy's server."""
        roles = lambda: sorted(self.info(server)["raft_role"] for server in SERVERS)
        for victim in SERVERS:
            time.sleep(2)
            # Wait for the previous victim to return, so that the cluster keeps its quorum.
            wait_for("three servers", lambda: roles() == ["follower", "follower", "leader"])
            self.kill(victim)

    def run_client_with_kills(self, tool, script):
        """Kills each server in turn under a client that creates a marker file and works until it's deleted."""
        marker = self.directory / "working"
        with ThreadPoolExecutor(1) as background:
            client = background.submit(run_client, tool, script, self.port, marker)
            try:
                wait_for(script, lambda: marker.exists() or client.done(), 600)
                self.kill_each_in_turn()
            finally:
                marker.unlink(missing_ok=True)
            client.result()


def store_megabytes(port, megabytes):
    """Stores values of 100 kB."""
    connection = eventually(lambda: Connection(port))
    for number in range(megabytes * 10):
        connection.call("SET", f"preload-{number}", os.urandom(50_000).hex())
