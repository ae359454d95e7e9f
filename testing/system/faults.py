"""Faults that leave a server half alive: bad links, a slow disk, and little CPU time.

Each lasts until the calling process ends. Those of the network hit the packets between `Machines`, so TCP reacts as usual.
"""

import fcntl
import os
import queue
import signal
import struct
import threading
import time

from cluster import Machines, preload, run

# The machine of the calling process, next to those that are numbered like the servers.
APPLICATION = 0
HOSTS = {APPLICATION: Machines.OWN_HOST, **Machines.HOSTS}
# A delay of the disk that outlasts any test, in seconds.
FOREVER = 3600
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000


def in_background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Network(Machines):
    """Machines whose links can lose, delay and throttle packets."""

    def __init__(self):
        super().__init__()
        # Otherwise, the kernel would pass up to 64 KiB as one packet.
        for machine in HOSTS:
            run(*self.on(machine, ["ip", "link", "set", "switch" if machine == APPLICATION else "eth0", "gso_max_segs", 1]))

    def on(self, machine, command):
        return command if machine == APPLICATION else super().on(machine, command)

    def lose(self, source, target, condition):
        """Drops the packets in one direction that meet a condition of nft. The sender isn't told."""
        rules = f"""table ip loss {{
            chain input {{ type filter hook input priority 0; ip saddr {HOSTS[source]} {condition} drop; }}
        }}\n"""
        run(*self.on(target, ["nft", "--file", "-"]), input=rules)

    def delay(self, one, other, seconds):
        """Delays each direction of a link. Not every kernel has netem, so the packets pass through this process."""
        here, there = self.tunnel(one, other), self.tunnel(other, one)
        forward_late(here, there, seconds)
        forward_late(there, here, seconds)
        for source, target in (one, other), (other, one):
            run(*self.on(source, f"ip route add {HOSTS[target]} dev tun{source}{target} src {HOSTS[source]}".split()))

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


def forward_late(source, target, seconds):
    """Copies each packet from one TUN device to another, after a delay."""
    packets = queue.SimpleQueue()

    def receive():
        while packet := os.read(source, 2048):
            packets.put((time.monotonic() + seconds, packet))

    def deliver():
        while True:
            due, packet = packets.get()
            time.sleep(max(0, due - time.monotonic()))
            os.write(target, packet)

    in_background(receive)
    in_background(deliver)


def disk_variables(cluster, server):
    """Returns the environment with which a server must start for `delay_disk`."""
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
