"""Limits and measures the memory of servers."""

import contextlib
import tempfile
from pathlib import Path

MIB = 1 << 20


class Group:
    """A cgroup (v1 or v2) with a memory limit in bytes. The caller removes `path` when it's done."""

    def __init__(self, name, limit):
        own = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().split())
        self.is_v1 = "memory" in own
        parent = Path("/sys/fs/cgroup/memory" + own["memory"] if self.is_v1 else "/sys/fs/cgroup")
        self.path, self.peak = Path(tempfile.mkdtemp(prefix=f"pontoon-{name}-", dir=parent)), 0
        (self.path / ("memory.limit_in_bytes" if self.is_v1 else "memory.max")).write_text(str(limit))
        with contextlib.suppress(OSError):
            (self.path / ("memory.swappiness" if self.is_v1 else "memory.swap.max")).write_text("0")

    def enter(self):
        (self.path / "cgroup.procs").write_text("0")

    def figure(self, file, name):
        return int(dict(line.split() for line in (self.path / file).read_text().splitlines())[name])

    def sample(self):
        self.peak = max(self.peak, self.figure("memory.stat", "rss" if self.is_v1 else "anon"))

    def kills(self):
        return self.figure("memory.oom_control" if self.is_v1 else "memory.events", "oom_kill")
