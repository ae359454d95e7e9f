"""Prepares a test's namespaces to host Docker and Kubernetes.

The root file system and the kernel settings become read-only. New files are kept in memory, and disappear with the test.
"""

import contextlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import cluster

WORK = Path("/run/deploy")
TOOLS = cluster.TOOLS
PATH = f"{TOOLS}/docker/usr/bin:{TOOLS}/docker/usr/sbin:{TOOLS}/deployment/bin"
ADDRESS = "10.0.0.1"
WAIT_SECONDS_MAX = 240

MOUNTS = f"""
# Servers refuse writes if a disk has little room.
mount -t tmpfs -o size=32g,mode=755 run /run
mkdir -p {WORK}/tmp
for directory in etc opt var; do
    mkdir -p {WORK}/$directory/upper {WORK}/$directory/work
    mount -t overlay -o lowerdir=/$directory,upperdir={WORK}/$directory/upper,workdir={WORK}/$directory/work overlay /$directory
done
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
for directory in /proc/sys/fs /proc/sys/kernel /proc/sys/vm; do mount --bind -o ro $directory $directory; done
mount -o remount,bind,ro /
mount --make-rshared /
# A cgroup can't have both processes and children with limits.
mkdir /sys/fs/cgroup/test
for pid in 1 $PPID; do echo $pid >/sys/fs/cgroup/test/cgroup.procs; done
"""
NETWORK = f"""
link set lo up
link add name switch up type bridge
address add {ADDRESS}/24 dev switch
route add default dev switch
"""


@contextlib.contextmanager
def prepared(save_logs=lambda: None):
    """Sets up the mounts and the network. After a failure, calls `save_logs` and prints the tail of each log."""
    assert "0::/\n" in Path("/proc/self/cgroup").read_text() and os.getppid() == 1, "the test needs the `containers` marker"
    os.umask(0o022)
    run("sh", "-ec", MOUNTS)
    run("ip", "-batch", "-", input=NETWORK)
    # Settings such as DOCKER_HOST and HTTP proxies must not apply here.
    for name in set(os.environ) - {"PATH", "PYTEST_CURRENT_TEST"}:
        del os.environ[name]
    os.environ.update(HOME=str(WORK), TMPDIR=str(WORK / "tmp"), PATH=f"{PATH}:{os.environ['PATH']}", PYTHONPATH=str(cluster.SYSTEM))
    try:
        yield
    except BaseException:
        save_logs()
        for log in sorted(WORK.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()[-25:]
            print(f"--- {log.stem}", *(line[:400] for line in lines), sep="\n", file=sys.stderr)
        raise


def check_panics():
    panics = cluster.panics(WORK.glob("*.log"))
    assert not panics, "\n".join(panics)


def attempt(*command, **options):
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=2 * WAIT_SECONDS_MAX, **options)


def run(*command, **options):
    """Runs a program, which must succeed. Returns its output."""
    done = attempt(*command, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def succeeds(*command):
    return attempt(*command).returncode == 0


def spawn(name, command, **options):
    """Starts a program. Its output is appended to the log with this name."""
    with open(WORK / f"{name}.log", "a") as log:
        return subprocess.Popen(list(map(str, command)), **{"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options})


def step(text):
    print(time.strftime("%X"), text, flush=True)


def wait_for(description, condition):
    # Most conditions start a large program, so poll them less often.
    return cluster.wait_for(description, lambda: condition() or time.sleep(0.5), WAIT_SECONDS_MAX)


def members(pontoon, count):
    """Returns the ids of the servers by host, once there are `count` healthy voters. `pontoon` is a command prefix."""

    def voters():
        run(*pontoon, "wait", "--timeout", f"{WAIT_SECONDS_MAX}s")
        rows = re.findall(r"^([\w-]+)\S*:7001 +(\d+) +(?:leader|follower)", attempt(*pontoon, "status").stdout, re.MULTILINE)
        return len(rows) == count and {host: int(number) for host, number in rows}

    return wait_for(f"{count} voters", voters)


def keys(name):
    """Returns four keys. Their slots are 3300, 7365, 11298 and 15495, so each of up to four shards has one."""
    return [f"{name}:{{{tag}}}" for tag in "bcda"]


class Load:
    """Runs `load.py` during a `with` block, on `keys(name)` and in the network namespace of process `pid`."""

    def __init__(self, name, port, password, pid=1):
        self.command = ["nsenter", "--net", "--target", pid, sys.executable, "-B", Path(__file__).with_name("load.py"), port, *keys(name)]
        self.environment = {**os.environ, "REDISCLI_AUTH": password}

    def __enter__(self):
        self.process = spawn("load", self.command, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout.readline() == "writing\n", "the load didn't start"
        return self

    def __exit__(self, error, *_):
        if not error:
            step("  " + self.process.communicate(timeout=WAIT_SECONDS_MAX)[0].strip())
            assert self.process.returncode == 0, "the application has noticed a fault"
