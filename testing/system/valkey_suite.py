#!/usr/bin/env python3
"""Runs Valkey's test suite against three servers, and prints the results of each unit.

Two files name the tests that are left out: valkey/skips-redis those that Redis 8.8.0 fails, too, and valkey/skips the
others. The full form needs a release build and an idle machine.
"""

import re
import subprocess
import sys
import time
from collections import Counter

from cluster import PATIENT, SYSTEM, TOOLS, Cluster, Programs, argument_parser, install, keep_data_in_memory
from cluster import print_header, print_row, progress, run

# The version of the suite for which the lists of skipped tests were written.
KNOWN_VERSION = "9.1.2"
# The other units test the inside of a server: its files, buffers, replicas and limits.
UNITS = """protocol keyspace scan info info-command type/string type/incr other multi quit scripting functions
    introspection introspection-2 bitops bitfield dump type/list type/list-2 type/hash type/set type/zset type/stream
    type/stream-cgroups pubsub pubsubshard sort hyperloglog geo acl tracking""".split()
# These units measure durations.
TIMED_UNITS = ["expire", "hashexpire", "slowlog"]
# The suite's manual names these tags for servers that lack a feature.
TAGS = "-needs:repl -needs:save -needs:config-maxmemory -needs:latency -needs:pfdebug -large-memory"
UNFINISHED = "the end of the unit"


class Results:
    """The names of a unit's tests by their results, from the suite's output."""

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
    def __init__(self, options, directory):
        self.options, self.directory = options, directory
        parts = ["--wildcards", "*/tests", "*/src/version.h", "*/src/commands"]
        run("tar", "-xzf", TOOLS / "redis-suite/valkey.tar.gz", "--strip-components", 1, *parts, cwd=directory)
        switches = [options.short, options.short or options.redis or options.compare]
        run(SYSTEM / "valkey/adapt", *("true" if switch else "false" for switch in switches), cwd=directory)
        self.version = re.search(r'#define VALKEY_VERSION "(.*)"', (directory / "src/version.h").read_text())[1]
        listed = lambda name: (SYSTEM / "valkey" / name).read_text().splitlines()
        self.skips_of_redis = listed("skips-redis") + (listed("skips-short") if options.short else [])
        # The proxy refuses MONITOR, which shows only one server.
        self.skips = listed("skips") + self.skips_of_redis + (["/MONITOR"] if options.proxy else [])

    def run(self, unit, port, skips, tags=TAGS):
        (self.directory / "skips").write_text("\n".join(skips) + "\n")
        command = f"tclsh tests/test_helper.tcl --host 127.0.0.1 --port {port} --single unit/{unit} --skipfile skips"
        command += f" --tags '{tags}' --durable --no-latency --ignore-digest --ignore-encoding --timeout 300 2>&1"
        output = subprocess.run(command, shell=True, cwd=self.directory, stdout=subprocess.PIPE).stdout.decode(errors="replace")
        if self.options.verbose:
            progress(output)
        return Results(output)

    def run_on_redis(self, unit, tags=TAGS):
        """Starts a new Redis, because a failed test can leave any setting behind."""
        port = self.options.port + 10
        with Programs() as programs:
            flags = ["--bind", "127.0.0.1", "--dir", programs.directory, "--save", "", "--enable-debug-command", "local"]
            programs.spawn("redis", ["redis-server", "--port", port, *flags])
            programs.await_log("redis", "Ready to accept")
            return self.run(unit, port, self.skips_of_redis, tags)

    def run_on_pontoon(self, unit):
        results = self.run(unit, self.options.port + (0 if self.options.proxy else 1), self.skips)
        # A later version tests new features of Valkey. Such a test counts only if Redis passes it.
        if results.failed and self.version != KNOWN_VERSION:
            shared = set(results.failed) & set(self.run_on_redis(unit).failed) - {UNFINISHED}
            results.failed = [name for name in results.failed if name not in shared]
            progress(f"The suite is no longer {KNOWN_VERSION}. Add the failures that Redis shares to valkey/skips-redis: {shared}")
        return results


def run_units(options, suite):
    """Prints a row for each unit. Returns its results, and with --compare those of Redis, each by unit."""
    own, of_redis = {}, {}
    compared = ["Redis passed", "failed", "skipped", "passed by both"] if options.compare else []
    print_header(f"unit of Valkey {suite.version}", "passed", "failed", "skipped", "not for it", "seconds", *compared)
    for unit in options.units or UNITS + ([] if options.short else TIMED_UNITS):
        began = time.monotonic()
        own[unit] = suite.run_on_redis(unit) if options.redis else suite.run_on_pontoon(unit)
        figures = [*own[unit].figures(), len(own[unit].lines("ignore")), round(time.monotonic() - began)]
        if options.compare:
            of_redis[unit] = suite.run_on_redis(unit, f"{TAGS} -needs:debug")
            figures += [*of_redis[unit].figures(), (of_redis[unit].passed & own[unit].passed).total()]
        print_row(unit, *figures)
    return own, of_redis


def compare(own, of_redis):
    """Returns the share of Redis's passed tests that Pontoon has passed, too."""
    missed = [f"{unit}: {name}" for unit in own for name in (of_redis[unit].passed - own[unit].passed).elements()]
    for name in missed:
        print(f"only Redis passes {name}")
    total = sum(results.passed.total() for results in of_redis.values())
    share = 1 - len(missed) / total
    print(f"Pontoon passes {total - len(missed)} of the {total} tests that Redis passes: {share:.1%}")
    return share


def main():
    parser = argument_parser(__doc__, 17000)
    parser.add_argument("units", nargs="*", help="such as type/list; all, if none is named")
    parser.add_argument("--short", action="store_true", help="for a debug build or a busy machine: no timed units, and valkey/skips-short")
    parser.add_argument("--proxy", action="store_true", help="sends the requests through the proxy, not to the first server")
    parser.add_argument("--redis", action="store_true", help="tests Redis 8.8.0, also with valkey/skips, and only reports failures")
    parser.add_argument("--compare", action="store_true", help="also tests Redis 8.8.0; in the full form, Pontoon must pass 97%% as many")
    parser.add_argument("--verbose", action="store_true", help="prints the output of each unit")
    options = parser.parse_args()
    install("redis-suite", "redis")
    # The suite sends one request after another. In memory, none of them waits for a disk.
    keep_data_in_memory()
    with Cluster(options.pontoon, options.port, *PATIENT, "--key-bytes-max", "128KiB") as cluster:
        suite = Suite(options, cluster.directory)
        if not options.redis:
            cluster.up()
        own, of_redis = run_units(options, suite)

    failures = [f"{unit}: {name}" for unit, results in own.items() for name in results.failed]
    is_full = not (options.units or options.short or options.redis)
    if is_full and suite.version == KNOWN_VERSION:
        # A skipped test that doesn't exist is an old or misspelt entry.
        skipped = {name for results in own.values() for name in results.skipped}
        failures += [f"no such test: {name}" for name in suite.skips if name and name[0] not in "#/" and name not in skipped]
    passed = sum(results.passed.total() for results in own.values())
    print(f"\nValkey's suite: {passed} passed, {len(failures)} failed")
    if options.compare and compare(own, of_redis) < 0.97 and is_full:
        failures.append("Pontoon passes less than 97% of the tests that Redis passes")
    if not passed or (failures and not options.redis):
        explanations = [text for results in own.values() for text in results.explanations()]
        sys.exit("\n".join([*explanations, "FAILED:", *failures]))


if __name__ == "__main__":
    main()
