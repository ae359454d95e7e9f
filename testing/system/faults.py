"""Simulated machines and their faults: partitions, bad links, slow disks and CPU starvation.

A fault lasts until the calling process exits. Network faults affect real packets, so TCP reacts as it would in production.
"""

import fcntl
import os
import signal
import struct
import subprocess
import threading
import time
from pathlib import Path

from cluster import SERVERS, SYSTEM, Cluster, compiled, preload, run

# The calling process's machine. The other machines are numbered like the servers.
APPLICATION = 0
HOSTS = {APPLICATION: "10.0.0.100", 1: "10.0.0.1", 2: "10.0.0.2", 3: "10.0.0.3"}
# A disk delay that outlasts any test, in seconds.
FOREVER = 3600
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000


def in_background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Machines:
    """Three network namespaces that act as machines, numbered like `SERVERS`.

    The calling process, which must be `isolated`, acts as the application's machine.
    """

    HOSTS = {server: HOSTS[server] for server in SERVERS}
    # This name resolves to all three machines.
    NAME = "store.test"

    def __init__(self):
        assert os.getppid() <= 1, "these mounts need their own namespace"
        run("mount", "-t", "tmpfs", "run", "/run")
        Path("/run/hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{host} {self.NAME}\n" for host in self.HOSTS.values()))
        run("mount", "--bind", "/run/hosts", "/etc/hosts")
        run("ip", "-batch", "-", input=f"link set lo up\nlink add name switch up type bridge\naddress add {HOSTS[APPLICATION]}/24 dev switch\n")
        for host in self.HOSTS.values():
            run("ip", "netns", "add", host)
            run(*f"ip link add name to-{host} up master switch type veth peer name eth0 netns {host}".split())
            run("ip", "-n", host, "-batch", "-", input=f"link set lo up\nlink set eth0 up\naddress add {host}/24 dev eth0\n")

    def on(self, machine, command):
        """Returns a command that runs `command` on a machine."""
        return ["ip", "netns", "exec", self.HOSTS[machine], *command]

    def silent(self, machine):
        self.drop(machine, "10.0.0.0/24")

    def cut(self, machine):
        self.drop(machine, ",".join(host for other, host in self.HOSTS.items() if other != machine))

    def heal(self, machine):
        """Stops dropping a machine's packets."""
        run(*self.on(machine, ["nft", "flush", "ruleset"]))

    def drop(self, machine, others):
        rules = f"""table ip fault {{
            chain input {{ type filter hook input priority 0; ip saddr {{ {others} }} drop; }}
            chain output {{ type filter hook output priority 0; ip daddr {{ {others} }} drop; }}
        }}\n"""
        run(*self.on(machine, ["nft", "--file", "-"]), input=rules)


class ClusterOnMachines(Cluster):
    """Three servers, each on its own machine. The servers and the proxy all use the same port number."""

    def __init__(self, machines, binary, port, *flags):
        super().__init__(binary, port, "--insecure", *flags)
        self.machines = machines
        self.environment["PONTOON_SECRET"] = os.urandom(16).hex()

    def endpoint(self, server):
        return Machines.HOSTS[server], self.port

    def spawn(self, name, command, **options):
        return super().spawn(name, self.machines.on(name, command) if name in SERVERS else command, **options)


class Network(Machines):
    """Machines whose links can lose, delay and throttle packets."""

    def __init__(self):
        super().__init__()
        # Compile now, because tests measure the time from the start of a fault.
        self.forwarder = compiled(SYSTEM / "delay.c", "delay")
        self.delayed_links = {}
        # Otherwise, the kernel would pass up to 64 KiB as one packet.
        for machine in HOSTS:
            run(*self.on(machine, ["ip", "link", "set", "switch" if machine == APPLICATION else "eth0", "gso_max_segs", 1]))

    def on(self, machine, command):
        return command if machine == APPLICATION else super().on(machine, command)

    def lose(self, source, target, condition):
        """Silently drops the packets from `source` to `target` that match an nftables expression."""
        rules = f"""table ip loss {{
            chain input {{ type filter hook input priority 0; ip saddr {HOSTS[source]} {condition} drop; }}
        }}\n"""
        run(*self.on(target, ["nft", "--file", "-"]), input=rules)

    def delay(self, one, other, seconds):
        """Sets the delay in each direction of a link."""
        link = frozenset([one, other])
        if link not in self.delayed_links:
            self.delayed_links[link] = self.divert(one, other)
        self.delayed_links[link].stdin.write(struct.pack("q", round(seconds * 1e9)))

    def divert(self, one, other):
        """Routes a link through delay.c, because not every kernel has netem. Returns the process."""
        devices = self.tunnel(one, other), self.tunnel(other, one)
        process = subprocess.Popen([self.forwarder, *map(str, devices)], stdin=subprocess.PIPE, bufsize=0, pass_fds=devices)
        for source, target in (one, other), (other, one):
            run(*self.on(source, f"ip route add {HOSTS[target]} dev tun{source}{target} src {HOSTS[source]}".split()))
        return process

    def tunnel(self, source, target):
        """Gives a machine a TUN device, and returns its file descriptor."""
        name, device = f"tun{source}{target}", os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        if source != APPLICATION:
            run("ip", "link", "set", name, "netns", HOSTS[source])
        run(*self.on(source, ["ip", "link", "set", name, "up"]))
        return device

    def throttle(self, machine, rate):
        """Limits the packets to a machine to a rate such as `20mbit`, with a buffer of 100 ms."""
        run(*f"tc qdisc add dev to-{HOSTS[machine]} root tbf rate {rate} burst 16kb latency 100ms".split())

    def received_bytes(self, machine):
        """Returns the size of all packets that a machine has received, with their headers."""
        return int(run(*self.on(machine, ["cat", "/sys/class/net/eth0/statistics/rx_bytes"])))


def disk_variables(cluster, server):
    """Returns the environment variables that a server needs for `delay_disk` to work."""
    return {**preload("slow_disk"), "SLOW_DISK": cluster.directory.resolve() / str(server)}


def delay_disk(cluster, server, operations, seconds):
    """Delays each of a server's `log-syncs`, `state-syncs` or `state-reads`."""
    (cluster.directory / f"{server}.{operations}").write_text(str(round(seconds * 1e6)))


def starve(process, share):
    """Lets a process run only for a share of each 100 ms, much as a container's CPU limit does."""

    def alternate():
        while process.poll() is None:
            process.send_signal(signal.SIGSTOP)
            time.sleep(0.1 * (1 - share))
            process.send_signal(signal.SIGCONT)
            time.sleep(0.1 * share)

    in_background(alternate)
