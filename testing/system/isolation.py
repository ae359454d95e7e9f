"""Runs a function in its own Linux namespaces, so that it can use any port and leaves nothing behind."""

import contextlib
import ctypes
import json
import os
import signal
import sys
import tempfile
import traceback
from pathlib import Path

from cluster import run, wait_for

# From linux/sched.h and linux/prctl.h. The `os` module has no `unshare` before Python 3.12.
NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWPID, NEWNET = (1 << bit for bit in (17, 25, 26, 27, 29, 30))
PR_SET_PDEATHSIG = 1
# How long a function that has timed out may take to print its logs.
GRACE_SECONDS = 30


def isolated(function, seconds, in_memory=False, own_cgroup=False):
    """Calls `function` in a child process with a private network, process tree, /dev/shm and TMPDIR.

    Returns its result, which must be JSON-serializable. Fails if it raises an exception or times out.
    """
    assert os.geteuid() == 0, "creating namespaces needs root"

    def init():
        libc("prctl", PR_SET_PDEATHSIG, signal.SIGKILL)
        exit_after(seconds + GRACE_SECONDS)
        if cgroup:
            (cgroup / "cgroup.procs").write_text("0")
        libc("unshare", NEWNS | NEWUTS | NEWIPC | NEWNET | (NEWCGROUP if cgroup else 0))
        run("sh", "-ec", "mount --make-rprivate /; mount -t proc proc /proc; mount -t tmpfs shm /dev/shm; ip link set lo up")
        child = fork(call)
        # Process 1 reaps orphans. When it exits, the kernel kills the rest of the namespace.
        while os.wait()[0] != child:
            pass

    def call():
        exit_after(seconds)
        # The new mount hides a directory that was in the outer /dev/shm.
        os.environ["TMPDIR"] = tempfile.tempdir = "/dev/shm" if in_memory or not os.path.exists(directory) else directory
        print(json.dumps(function()), file=result, flush=True)

    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        result = stack.enter_context(tempfile.TemporaryFile("w+"))
        cgroup = own_cgroup and stack.enter_context(temporary_cgroup())
        with open("/proc/self/ns/pid") as outer:
            libc("unshare", NEWPID)
            process = fork(init)
            libc("setns", outer.fileno(), NEWPID)
        try:
            os.waitid(os.P_PID, process, os.WEXITED | os.WNOWAIT)
        finally:
            os.kill(process, signal.SIGKILL)
            os.waitpid(process, 0)
        result.seek(0)
        text = result.read()
    assert text, f"the isolated process failed, or ran for more than {seconds} s"
    return json.loads(text)


def libc(name, *arguments):
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        raise OSError(f"{name}: {os.strerror(ctypes.get_errno())}")


def fork(function):
    sys.stdout.flush()
    if child := os.fork():
        return child
    try:
        function()
        sys.stdout.flush()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def exit_after(seconds):
    # Retry loops would swallow a `TimeoutError`, which is an `OSError`.
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"timed out after {seconds} s"))
    signal.alarm(seconds)


@contextlib.contextmanager
def temporary_cgroup():
    root = run("findmnt", "--noheadings", "--types", "cgroup2", "--output", "TARGET").split()[0]
    cgroup = Path(tempfile.mkdtemp(prefix="pontoon-", dir=root))
    cgroup.chmod(0o755)
    try:
        yield cgroup
    finally:
        wait_for("the cgroup to empty", lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
        run("find", cgroup, "-depth", "-type", "d", "-delete")
