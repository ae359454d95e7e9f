"""Runs Valkey's test suite against three servers, and prints the results of each unit.

valkey/skips-redis lists the skipped tests that Redis 8.8.0 also fails, and valkey/skips lists the rest.
"""

import re
import subprocess
import time
from collections import Counter

import pytest

from cluster import SYSTEM, TOOLS, Programs, print_header, print_row, progress, run

# The suite sends one request at a time, so on a disk it would mostly wait for fsync.
pytestmark = [pytest.mark.in_memory, pytest.mark.tools("redis-suite", "redis")]

# The version of the suite for which the lists of skipped tests were written.
KNOWN_VERSION = "9.1.2"
# The other units test Valkey's internals: its files, buffers, replicas and limits.
UNITS = """protocol keyspace scan info info-command type/string type/incr other multi quit scripting functions
    introspection introspection-2 bitops bitfield dump type/list type/list-2 type/hash type/set type/zset type/stream
    type/stream-cgroups pubsub pubsubshard sort hyperloglog geo acl tracking expire hashexpire slowlog""".split()
SHORT_UNITS = {"pontoon": "keyspace type/incr type/hash type/stream-cgroups functions acl", "proxy": "protocol multi pubsub"}
# The suite's manual names these tags for servers that lack a feature.
TAGS = "-needs:repl -needs:save -needs:config-maxmemory -needs:latency -needs:pfdebug -large-memory"
UNFINISHED = "the end of the unit"


class Results:
    """The names of a unit's passed, skipped and failed tests, parsed from the suite's output."""

    def __init__(self, output):
        output = re.sub(r"\x1b\[[0-9;]*m", "", output)
        # The rest repeats the failures.
        self.output = output.split("The End")[0]
        self.passed = Counter(re.sub(r" \(\d+ ms\)$", "", line) for line in self.lines("ok"))
        self.skipped = self.lines("skip")
        names = (re.fullmatch(r"(.*) in tests/.*\.tcl", line) for line in self.lines("err"))
        self.failed = [name[1] if name else "code outside of a test" for name in names]
        if not re.search(r"^\[1/.* done\]", output, re.MULTILINE):
            self.failed.append(UNFINISHED)

    def lines(self, result):
        return re.findall(rf"^\[{result}\]: (.*)", self.output, re.MULTILINE)

    def explanations(self):
        pattern = r"^\[(?:err|exception|TIMEOUT)\].*?(?=^\[(?:ok|skip|ignore|testing|ready|\d)|\Z)"
        return re.findall(pattern, self.output, re.MULTILINE | re.DOTALL)

    def figures(self):
        return self.passed.total(), len(self.failed), len(self.skipped)


class Suite:
    """An adapted copy of the suite. Its `target` is `pontoon` (the first server), `proxy` or `redis`."""

    def __init__(self, cluster, target, short=False, compares=False):
        self.port, self.target, self.compares = cluster.port, target, compares
        self.directory = directory = cluster.directory
        if target != "redis":
            # The suite assumes that requests on different connections run in the order in which they were sent.
            cluster.up("--key-bytes-max", "128KiB", "--network-threads", 1)
        parts = ["--wildcards", "*/tests", "*/src/version.h", "*/src/commands"]
        run("tar", "-xzf", TOOLS / "redis-suite/valkey.tar.gz", "--strip-components", 1, *parts, cwd=directory)
        switches = [short, short or target == "redis" or compares]
        run(SYSTEM / "valkey/adapt", *("true" if switch else "false" for switch in switches), cwd=directory)
        self.version = re.search(r'#define VALKEY_VERSION "(.*)"', (directory / "src/version.h").read_text())[1]
        listed = lambda name: (SYSTEM / "valkey" / name).read_text().splitlines()
        self.redis_skips = listed("skips-redis") + (listed("skips-short") if short else [])
        # The proxy refuses MONITOR, which shows only one server.
        self.skips = listed("skips") + self.redis_skips + (["/MONITOR"] if target == "proxy" else [])

    def run(self, unit, port, skips, tags=TAGS):
        (self.directory / "skips").write_text("\n".join(skips) + "\n")
        command = f"tclsh tests/test_helper.tcl --host 127.0.0.1 --port {port} --single unit/{unit} --skipfile skips"
        command += f" --tags '{tags}' --durable --no-latency --ignore-digest --ignore-encoding --timeout 300 2>&1"
        output = subprocess.run(command, shell=True, cwd=self.directory, stdout=subprocess.PIPE).stdout.decode(errors="replace")
        return Results(output)

    def run_on_redis(self, unit, tags=TAGS):
        """Starts a new Redis, because a failed test can leave any setting behind."""
        port = self.port + 10
        with Programs() as programs:
            flags = ["--bind", "127.0.0.1", "--dir", programs.directory, "--save", "", "--enable-debug-command", "local"]
            programs.spawn("redis", ["redis-server", "--port", port, *flags])
            programs.await_log("redis", "Ready to accept")
            return self.run(unit, port, self.redis_skips, tags)

    def run_on_pontoon(self, unit):
        results = self.run(unit, self.port + (0 if self.target == "proxy" else 1), self.skips)
        # A later version tests new features of Valkey. Such a test counts only if Redis passes it.
        if results.failed and self.version != KNOWN_VERSION:
            shared = set(results.failed) & set(self.run_on_redis(unit).failed) - {UNFINISHED}
            results.failed = [name for name in results.failed if name not in shared]
            progress(f"The suite is no longer {KNOWN_VERSION}. Add the failures that Redis shares to valkey/skips-redis: {shared}")
        return results


def run_units(suite, units):
    """Prints a row for each unit, and fails if any test does. Returns the target's and Redis's results by unit."""
    own, on_redis = {}, {}
    compared = ["Redis passed", "failed", "skipped", "passed by both"] if suite.compares else []
    print_header(f"unit of Valkey {suite.version}", "passed", "failed", "skipped", "ignored", "seconds", *compared)
    for unit in units:
        began = time.monotonic()
        own[unit] = suite.run_on_redis(unit) if suite.target == "redis" else suite.run_on_pontoon(unit)
        figures = [*own[unit].figures(), len(own[unit].lines("ignore")), round(time.monotonic() - began)]
        if suite.compares:
            on_redis[unit] = suite.run_on_redis(unit, f"{TAGS} -needs:debug")
            figures += [*on_redis[unit].figures(), (on_redis[unit].passed & own[unit].passed).total()]
        print_row(unit, *figures)
    failures = [f"{unit}: {name}" for unit, results in own.items() for name in results.failed]
    assert not failures, "\n".join([text for results in own.values() for text in results.explanations()] + failures)
    assert any(results.passed for results in own.values()), "no test ran"
    if units == UNITS and suite.version == KNOWN_VERSION:
        skipped = {name for results in own.values() for name in results.skipped}
        unknown = [name for name in suite.skips if name and name[0] not in "#/" and name not in skipped]
        assert not unknown, "the skip lists have outdated or misspelled entries"
    return own, on_redis


@pytest.mark.parametrize("target", ["pontoon", pytest.param("proxy", marks=pytest.mark.priority)])
def test_some_units(cluster, target):
    run_units(Suite(cluster, target, short=True), SHORT_UNITS[target].split())


@pytest.mark.nightly
def test_direct(cluster):
    run_units(Suite(cluster, "pontoon"), UNITS)


@pytest.mark.nightly
def test_proxy(cluster):
    run_units(Suite(cluster, "proxy"), UNITS)


@pytest.mark.manual
@pytest.mark.parametrize("unit", UNITS)
@pytest.mark.parametrize("target", ["pontoon", "proxy", "redis"])
def test_unit(cluster, target, unit):
    run_units(Suite(cluster, target), [unit])


@pytest.mark.manual
def test_compared_with_redis(cluster):
    own, on_redis = run_units(Suite(cluster, "pontoon", compares=True), UNITS)
    missed = [f"{unit}: {name}" for unit in own for name in (on_redis[unit].passed - own[unit].passed).elements()]
    for name in missed:
        print(f"only Redis passes {name}")
    total = sum(results.passed.total() for results in on_redis.values())
    share = 1 - len(missed) / total
    print(f"Pontoon passes {total - len(missed)} of the {total} tests that Redis passes: {share:.1%}")
    assert share >= 0.97
