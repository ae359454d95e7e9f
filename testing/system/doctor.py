#!/usr/bin/env python3
"""Plants a fault on one of three servers, and checks that the doctor and the console name its cause and that server.

`healthy` checks that they name nothing under a full load, and `cost` that an open console takes at most 2% of a server's
CPU time under that load. These two need a quiet machine.

    cargo build --profile dist && testing/system/doctor.py --pontoon target/dist/pontoon
"""

import json
import os
import pathlib
import subprocess
import sys
import time
import urllib.request

from cluster import ADMIN, SERVERS, Cluster, argument_parser, install, preload, print_header, print_row, redis_benchmark

FAULTY, ASKED = 2, 1
FAULTS = ["slow-disk", "little-memory", "wrong-clock"]
KEYS = 20_000


def start(cluster, *flags, library=None):
    """Starts three servers. Only the faulty one gets the flags and the library."""
    environment = {**preload(library), "SLOW_READS_FILE": cluster.directory / "slow"} if library else {}
    cluster.start_initial_member(FAULTY, *flags, env=environment)
    for server in set(SERVERS) - {FAULTY}:
        cluster.start_initial_member(server)
    cluster.run("wait")


def console(cluster, request):
    return json.load(urllib.request.urlopen(f"http://{cluster.address(ASKED, ADMIN)}/api/{request}"))


def problems(cluster):
    """Returns the findings of `pontoon doctor`, and those of the console."""
    doctor = [cluster.binary, "doctor", "--json", "--servers", cluster.address(ASKED), "--timeout", "1m"]
    return json.loads(subprocess.run(doctor, stdout=subprocess.PIPE).stdout)["problems"], console(cluster, "overview")["problems"]


def plant(cluster, cause):
    """Starts the servers, and a load that reveals the fault."""
    if cause == "little-memory":
        start(cluster, "--store-bytes", "1MiB", library="slow_reads")
        redis_benchmark(cluster.port + ASKED, ["SET", "key:__rand_int__", "__rand_int__" * 21], KEYS, KEYS, in_flight=4)
        (cluster.directory / "slow").touch()
        cluster.spawn("load", ["redis-benchmark", "-p", cluster.port + FAULTY, "-c", 4, "-P", 16, "-r", KEYS, "-l", "-t", "get", "--csv"])
        return
    if cause == "slow-disk":
        start(cluster, "--fault-fsync-delay-ms", "40")
    else:
        start(cluster, library="wrong_clock")
    cluster.start_load("--servers", cluster.addresses(), "--rate", 200)


def fault(cluster, cause):
    plant(cluster, cause)
    began = time.monotonic()
    while time.monotonic() < began + 120:
        found = problems(cluster)
        if all(any((problem["cause"], problem["server"]) == (cause, FAULTY) for problem in part) for part in found):
            print_row(cause, f"named after {time.monotonic() - began:.0f} s: " + " ".join(problem["sentence"] for problem in found[0]))
            return True
        time.sleep(0.5)
    print_row(cause, f"**not named:** {found}")
    return False


def healthy(cluster, seconds):
    cluster.bootstrap()
    cluster.start_load("--servers", cluster.addresses())
    time.sleep(seconds)
    found = sum(problems(cluster), [])
    point = console(cluster, "overview")["points"][-1]
    rate, sentences = point["reads"] + point["writes"], {problem["sentence"] for problem in found}
    print_row("healthy", " ".join([f"{len(found)} problems after {seconds} s, at {rate:,} requests/s", *sentences]))
    return rate > 0 and not found


def cpu_time(cluster, action):
    """Returns the asked server's CPU time during an action, and the action's duration, in seconds."""
    def used():
        fields = pathlib.Path(f"/proc/{cluster.processes[ASKED].pid}/stat").read_text().split()
        return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")

    before, began = used(), time.monotonic()
    action()
    return used() - before, time.monotonic() - began


def cost(cluster, seconds):
    """A console's share is below the noise of a load. So the requests of ten minutes are measured afterward, all at once.

    They are those of the most expensive page, Slow, with a full slow log.
    """
    def watch():
        for second in range(600):
            console(cluster, f"overview?after={after}")
            if second % 3 == 0:
                console(cluster, "slow")

    cluster.bootstrap()
    for server in SERVERS:
        cluster.call(server, "CONFIG", "SET", "slowlog-log-slower-than", 1000)
    load = cluster.start_load("--servers", cluster.addresses())
    loaded, duration = cpu_time(cluster, lambda: time.sleep(seconds))
    load.kill()
    after = console(cluster, "overview")["points"][-2]["at_ms"]
    console_share, load_share = cpu_time(cluster, watch)[0] / 600, loaded / duration
    print_row("cost", f"the console takes {console_share:.2%} of a core, and the load {load_share:.0%}: {console_share / load_share:.2%}")
    return console_share <= 0.02 * load_share


def main():
    arguments = argument_parser(__doc__, 18300)
    arguments.add_argument("checks", nargs="*", default=[*FAULTS, "healthy", "cost"], help="all, if none is named")
    arguments.add_argument("--seconds", type=int, default=45, help="length of the load; 900 fill the servers' history")
    options = arguments.parse_args()
    install("redis")
    passed = []
    print_header("check", "result")
    for check in options.checks:
        with Cluster(options.pontoon, options.port, "--request-timeout", "1m") as cluster:
            measure = {"healthy": healthy, "cost": cost}
            passed.append(fault(cluster, check) if check in FAULTS else measure[check](cluster, options.seconds))
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
