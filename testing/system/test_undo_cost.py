"""Measures `pontoon undo` against the manual way: a restore to the same moment, and `copy` of the damaged keys.

The table shows the time and the peak memory of both. `PONTOON_UNDO_KEYS` sets the numbers of keys in the long form.
A tenth of the keys is damaged: most are overwritten, and the others are deleted.
"""

import datetime
import os
import subprocess
import time

from cluster import PATIENT, Connection, eventually, print_header, print_row, run, wait_for
from harness import both_forms
from vectors import memory_bytes, pipelined

VALUE = b"x" * 100


def measured(*command):
    """Runs a command. Returns its seconds and its peak memory in MiB."""
    start = time.monotonic()
    # A small parent, because a child's peak includes the memory from before its `exec`.
    report = "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr); "
    report += "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
    kibibytes = subprocess.check_output(["python3", "-c", report, *map(str, command)])
    return time.monotonic() - start, int(kibibytes) >> 10


def damage(connection, count):
    pipelined(connection, (["SET", f"hit:{n}", "bad"] if n % 5 else ["DEL", f"hit:{n}"] for n in range(count)))


def check(connection, count):
    assert pipelined(connection, (["GET", f"hit:{n}"] for n in range(count))) == [VALUE] * count


def compare(cluster, other, keys):
    """Returns a row of the table."""
    pontoon, archive, hit = cluster.binary, cluster.directory / "archive", keys // 10
    servers = ["--servers", cluster.address(1)]
    cluster.start(1)
    cluster.run("wait")
    connection = Connection(cluster.port + 1)
    pipelined(connection, (["SET", f"hit:{n}" if n < hit else f"other:{n}", VALUE] for n in range(keys)))
    cluster.spawn("archiver", [pontoon, "archive", archive, *servers])
    cluster.await_log("archiver", "base backup stored")
    since = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
    wait_for("an archive that reaches the moment", lambda: connection.call("INCR", "mark") and run(pontoon, "history", archive, "--since", since).count("INCR"), errors=AssertionError)

    damage(connection, hit)
    undo = measured(pontoon, "undo", archive, "--since", since, "--command", "set,del", "--apply", "--wait", "5m", *servers)
    check(connection, hit)

    damage(connection, hit)
    start = time.monotonic()
    restore = measured(pontoon, "restore", archive, "--until", since, "--data", other.directory / "1")
    other.start(1)
    eventually(lambda: other.call(1, "GET", "hit:0"))
    copy = measured(pontoon, "copy", f"redis://{other.address(1)}", "--match", "hit:*", "--replace", *servers)
    seconds = time.monotonic() - start
    memory = max(restore[1], copy[1] + (memory_bytes(other.processes[1].pid, "VmHWM") >> 20))
    check(connection, hit)
    for finished in cluster, other:
        finished.stop_all()
    return f"{keys:,}", f"{hit:,}", f"{undo[0]:.1f} s", f"{undo[1]} MiB", f"{seconds:.1f} s", f"{memory} MiB", f"{undo[0] / seconds:.2f}"


@both_forms()
def test_undo_cost(new_cluster, short):
    sizes = "2000" if short else os.environ.get("PONTOON_UNDO_KEYS", "100000,1000000")
    rows = [compare(new_cluster(*PATIENT), new_cluster(*PATIENT), int(keys)) for keys in sizes.split(",")]
    print_header("keys", "undone", "`undo`", "its memory", "`restore` and `copy`", "their memory", "ratio of times")
    for row in rows:
        print_row(*row)
