"""Three machines that can fail, each a network namespace, with Pontoon or with Redis and Sentinel on them.

The calling process plays a fourth machine, that of the application. It must have been started by `ISOLATED`.
"""

import collections
import os
import re
import subprocess
import time

from support import Connection, info

# Namespaces keep the network, the mounts and the processes apart from the real machine. They end with the command.
ISOLATED = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
# The DNS name of all three machines.
NAME = "store.test"
PORT, PEER_PORT, ADMIN_PORT, SENTINEL_PORT = 6379, 8001, 9001, 26379
SETUP_SECONDS_MAX = 120


def run(command, **options):
    return subprocess.run(command, shell=isinstance(command, str), check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def wait_for(description, attempt, seconds=SETUP_SECONDS_MAX):
    """Returns the first true result of `attempt`. An error of a connection counts as false."""
    deadline, failure = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except OSError as error:
            failure = error
        time.sleep(0.1)
    raise TimeoutError(f"waited {seconds} s for {description}") from failure


def hosts_in_use():
    """Returns the host to which each process sends the most bytes during half a second, by process id."""

    def bytes_sent():
        pattern = r"(\S+)\s+(10\.0\.0\.\d):\d+\s+users:.*?pid=(\d+).*?bytes_sent:(\d+)"
        sockets = re.findall(pattern, run(["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline"]))
        return collections.Counter({(int(process), host, source): int(sent) for source, host, process, sent in sockets})

    before = bytes_sent()
    time.sleep(0.5)
    totals = collections.defaultdict(collections.Counter)
    for (process, host, _), sent in (bytes_sent() - before).items():
        totals[process][host] += sent
    return {process: hosts.most_common(1)[0][0] for process, hosts in totals.items()}


class Machines:
    """The network, and the faults. Each program's output goes into a `.log` file of the folder."""

    def __init__(self, folder):
        self.folder, self.processes = folder, collections.defaultdict(list)
        hosts = self.write("hosts", "127.0.0.1 localhost", *(f"{host} {NAME}" for host in HOSTS))
        run(f"mount --bind {hosts} /etc/hosts && mount -t tmpfs run /run")
        run("ip link set lo up && ip link add name switch up type bridge && ip address add 10.0.0.100/24 dev switch")
        for host in HOSTS:
            run(f"ip netns add {host} && ip link add name to-{host} up master switch type veth peer name eth0 netns {host}")
            run(f"ip -n {host} -batch -", input=f"link set lo up\nlink set eth0 up\naddress add {host}/24 dev eth0\n")

    def write(self, name, *lines):
        with open(f"{self.folder}/{name}", "w") as file:
            print(*lines, sep="\n", file=file)
        return file.name

    def start(self, name, command, host=None, **options):
        """Starts a program on a host, or on the application's machine."""
        command = [*(["ip", "netns", "exec", host] if host else []), *map(str, command)]
        with open(f"{self.folder}/{name}.log", "w") as log:
            process = subprocess.Popen(command, **{"stdout": log, "stderr": log, **options})
        self.processes[host].append(process)
        return process

    def kill(self, host):
        for process in self.processes[host]:
            process.kill()

    def drain(self, host):
        for process in self.processes[host]:
            process.terminate()

    def silent(self, host):
        self.drop(host, "10.0.0.0/24")

    def cut(self, host):
        self.drop(host, ",".join(other for other in HOSTS if other != host))

    def drop(self, host, others):
        rules = f"""table ip fault {{
            chain input {{ type filter hook input priority 0; ip saddr {{ {others} }} drop; }}
            chain output {{ type filter hook output priority 0; ip daddr {{ {others} }} drop; }}
        }}\n"""
        run(f"ip netns exec {host} nft --file -", input=rules)

    def has_stopped(self, host):
        return all(process.poll() is not None for process in self.processes[host])


class Pontoon:
    """Three servers with these flags, and otherwise default settings."""

    sentinel_port = PORT

    def __init__(self, machines, program, flags):
        self.machines, self.program = machines, program
        self.servers = ",".join(f"{host}:{PORT}" for host in HOSTS)
        members = ",".join(f"{number}={host}:{PEER_PORT}" for number, host in enumerate(HOSTS, 1))
        environment = {**os.environ, "PONTOON_SECRET": os.urandom(16).hex()}
        for number, host in enumerate(HOSTS, 1):
            command = [program, "serve", "--id", number, "--cluster", members, "--insecure", *flags]
            command += ["--data", f"{machines.folder}/{host}", "--listen", f"{host}:{PORT}"]
            command += ["--peer-listen", f"{host}:{PEER_PORT}", "--admin-listen", f"{host}:{ADMIN_PORT}"]
            machines.start(host, command, host, env=environment)
        self.command("wait")

    def command(self, *words):
        command = [self.program, *words, "--servers", self.servers, "--timeout", f"{SETUP_SECONDS_MAX}s"]
        if self.machines.start(words[0], command).wait():
            raise ChildProcessError(f"pontoon {words[0]} failed: see its log")

    def leader(self, hosts=HOSTS):
        return next((host for host in hosts if info(PORT, "raft", host=host)["raft_role"] == "leader"), None)

    def transfer(self, host):
        self.command("transfer", str(HOSTS.index(host) + 1))

    def enable_cluster_mode(self):
        self.command("config", "cluster-mode", "yes")
        wait_for("cluster mode", lambda: all(Connection(PORT, host).call("CLUSTER", "SLOTS") for host in HOSTS))

    def start_proxy(self):
        return self.start_relay("proxy", [self.program, "proxy", "--listen", f"127.0.0.1:{PORT}", "--servers", self.servers])

    def start_balancer(self):
        lines = ["listen pontoon", "mode tcp", f"bind 127.0.0.1:{PORT}", "balance first", "option httpchk GET /readyz"]
        lines += ["option redispatch", "timeout connect 1s", "timeout client 1h", "timeout server 1h"]
        lines += [f"default-server check port {ADMIN_PORT} inter 500ms fall 2 on-marked-down shutdown-sessions"]
        lines += [f"server {host} {host}:{PORT}" for host in HOSTS]
        return self.start_relay("haproxy", ["haproxy", "-f", self.machines.write("haproxy.cfg", *lines)])

    def start_relay(self, name, command):
        process = self.machines.start(name, command)
        wait_for(name, lambda: Connection(PORT).call("SET", "ready", "yes"))
        return process


class Redis:
    """A primary, two replicas and three Sentinels, set for safe data and a quick failover."""

    sentinel_port = SENTINEL_PORT

    def __init__(self, machines, program):
        for host in HOSTS:
            os.mkdir(f"{machines.folder}/{host}")
            common = ["protected-mode no", f"dir {machines.folder}/{host}"]
            server = ["appendonly yes", "appendfsync always", "min-replicas-to-write 1", "min-replicas-max-lag 1"]
            server += ["repl-diskless-sync-delay 0", f"replicaof {HOSTS[0]} {PORT}" if host != HOSTS[0] else ""]
            machines.start(host, [program, machines.write(f"{host}.conf", *common, *server)], host)
        wait_for("the replicas", lambda: all(info(PORT, host=host)["master_link_status"] == "up" for host in HOSTS[1:]))
        for host in HOSTS:
            sentinel = [f"sentinel monitor mymaster {HOSTS[0]} {PORT} 2", "sentinel down-after-milliseconds mymaster 1000"]
            sentinel += ["sentinel failover-timeout mymaster 5000", "protected-mode no"]
            settings = machines.write(f"{host}-sentinel.conf", *sentinel)
            machines.start(f"{host}-sentinel", [program, settings, "--sentinel"], host)
        complete = "slaves=2,sentinels=3"
        wait_for("the Sentinels", lambda: all(complete in info(SENTINEL_PORT, host=host)["master0"] for host in HOSTS))

    def leader(self, hosts=HOSTS):
        return next((host for host in hosts if info(PORT, "replication", host=host)["role"] == "master"), None)
