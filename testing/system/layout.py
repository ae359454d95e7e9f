"""The layout that the manual recommends: a server in each of three zones, and a proxy for each application process.

On loopback, a commit takes almost no time, and a shared proxy orders the requests of different processes.
Both can hide a race between a library's connections.
"""

import itertools
import socket
import time

from cluster import PATIENT, SERVERS, Connection, eventually, progress, wait_for
from faults import HOSTS, ClusterOnMachines, Network, delay_disk, disk_variables

ROUND_TRIP_SECONDS, SYNC_SECONDS = 0.001, 0.0015
# The server that `begin` makes the leader, and one of the others. Zones are numbered like their servers.
LEADER, FOLLOWER = 1, 2
# The offset of a proxy's admin port, which shares a machine with a server's ports.
PROXY_ADMIN = 3000
SAMPLES = 50


class Layout(ClusterOnMachines):
    """Three servers in three zones. Keep their data in memory, or the real disk adds to `SYNC_SECONDS`."""

    def __init__(self, binary, port):
        super().__init__(Network(), binary, port, *PATIENT)
        # By the proxy's port.
        self.proxy_zones = {}

    def start(self, server, *flags):
        super().start(server, *flags, env=disk_variables(self, server))

    def begin(self):
        for link in itertools.combinations(SERVERS, 2):
            self.machines.delay(*link, ROUND_TRIP_SECONDS / 2)
        for server in SERVERS:
            delay_disk(self, server, "log-syncs", SYNC_SECONDS)
        self.bootstrap()
        if self.leader() != LEADER:
            self.run("transfer-leader", LEADER)
        self.check_delays()

    def check_delays(self):
        """Fails if any request is faster than the delays allow. A busy machine can't cause that."""
        for server in SERVERS:
            host, port = self.endpoint(server)
            connection = Connection(port, host)
            # A read needs an answer from another zone, and a write also needs a sync there.
            read, write = fastest(connection, "GET", "probe"), fastest(connection, "SET", "probe", 1)
            progress(f"server {server}: the fastest read took {read * 1000:.1f} ms, and the fastest write {write * 1000:.1f} ms")
            assert read >= ROUND_TRIP_SECONDS, "the links have no delay"
            assert write >= ROUND_TRIP_SECONDS + SYNC_SECONDS, "the syncs have no delay"
        connection.call("DEL", "probe")

    def add_proxy(self, zone, port=None):
        """Starts a proxy in a zone, waits until it's ready, and returns its port on the caller's loopback interface."""
        port = port or self.port + len(self.proxy_zones)
        self.proxy_zones[port] = zone
        # The proxy inherits its socket, as under systemd, so applications needn't run in the zone's namespace.
        command = ["sh", "-c", 'LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" "$@" 3<&0 </dev/null', self.binary, "proxy", *PATIENT]
        command += ["--servers", self.addresses(), "--admin-listen", self.proxy_admin_address(port)]
        with socket.create_server(("127.0.0.1", port)) as listener:
            self.spawn(f"proxy-{port}", self.machines.on(zone, command), env=self.environment, stdin=listener)
        eventually(lambda: Connection(port).call("DEL", "probe"))
        return port

    def proxy_admin_address(self, port):
        return f"{HOSTS[self.proxy_zones[port]]}:{port + PROXY_ADMIN}"

    def add_proxies(self, *zones):
        """Like `add_proxy`, but also waits until each proxy has left the leader for the server in its own zone.

        A proxy decides that by latency, so this takes a few seconds, and may fail on a busy machine.
        """
        ports = [*map(self.add_proxy, zones)]
        for port in ports:
            self.await_own_zone(port)
        return ports

    def await_own_zone(self, port):
        route = lambda: "".join(self.proxy_samples("route{", self.proxy_admin_address(port)))
        wait_for("the proxy to use its zone", lambda: f'member="{self.proxy_zones[port]}"' in route())

    def kill(self, *servers):
        """Kills servers, and restarts them as `pontoon up` would."""
        for server in servers:
            self.stop(server)
        for server in servers:
            self.start_initial_member(server)


def fastest(connection, *words):
    """Repeats a request, and returns its lowest latency in seconds."""

    def latency():
        began = time.monotonic()
        connection.call(*words)
        return time.monotonic() - began

    return min(latency() for _ in range(SAMPLES))
