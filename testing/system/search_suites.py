#!/usr/bin/env python3
"""Runs the test suites of libraries that depend on search, through the proxy.

search_suites.toml has each suite's target, and the cause of each expected failure. Any other failure is an error, and so
is an expected failure that passes. Two suites are in no package, so they run only if you supply their directories.
"""

import json
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

from cluster import PATIENT, SYSTEM, TOOLS, Cluster, argument_parser, client_command, install

SUITES = tomllib.loads((SYSTEM / "search_suites.toml").read_text())
PACKAGED = [name for name, suite in SUITES.items() if "source" in suite]


def main():
    parser = argument_parser(__doc__, 17000)
    choices = [name if name in PACKAGED else f"{name}=DIRECTORY" for name in SUITES]
    parser.add_argument("suites", nargs="*", default=PACKAGED, help=", ".join(choices))
    options = parser.parse_args()
    problems = []
    for argument in options.suites:
        name, _, directory = argument.partition("=")
        if name not in SUITES or not (directory or name in PACKAGED):
            parser.error(f"the suites are: {', '.join(choices)}")
        suite = SUITES[name]
        install(suite["tool"])
        report = run_suite(suite, Path(directory or TOOLS / suite["tool"] / suite["source"]), options)
        problems += [f"{name}: {problem}" for problem in check_report(name, report)]
    sys.exit("\n".join(problems) or None)


def run_suite(suite, source, options):
    """Returns the suite's JUnit report. Only its tests are copied, so they use the installed library."""
    with Cluster(options.pontoon, suite.get("port", options.port), *PATIENT) as cluster:
        cluster.start(1)
        proxy = cluster.start_proxy("--wait-for-majority")
        # The suites delete all data, so they must not reach another program on this port.
        assert proxy.poll() is None, f"port {cluster.port} is in use"
        directory = cluster.directory / "suite"
        shutil.copytree(source / suite["tests"], directory / "tests")
        for name in suite.get("files", []):
            (shutil.copytree if (source / name).is_dir() else shutil.copy)(source / name, directory / name)
        if suite["tool"] == "node-search":
            command = prepare_vitest(directory)
        else:
            command = client_command(suite["tool"], "search/suite.py", cluster.port, "--junit-xml=report.xml")
        subprocess.run(["timeout", "--kill-after=10s", "30m", *map(str, command), *suite["arguments"]], cwd=directory)
        return ElementTree.parse(directory / "report.xml")


def prepare_vitest(directory):
    """Configures redis-om's tests for Node, and returns the command that runs them."""
    (directory / "node_modules").symlink_to(TOOLS / "node-search/node_modules")
    test = {"globals": True, "minThreads": 1, "maxThreads": 1, "testTimeout": 60_000, "hookTimeout": 60_000}
    configuration = {"test": test, "resolve": {"alias": {"$lib/index": "redis-om"}}}
    (directory / "vitest.config.mjs").write_text(f"export default {json.dumps(configuration)}")
    return ["node_modules/.bin/vitest", "run", "--reporter=default", "--reporter=junit", "--outputFile=report.xml"]


def check_report(name, report):
    """Prints a summary, and yields each difference from what search_suites.toml expects."""
    suite = SUITES[name]
    passed, skipped, failed = set(), set(), {}
    for case in report.iter("testcase"):
        test = f"{case.get('classname')}.{case.get('name')}"
        if failures := case.findall("failure") + case.findall("error"):
            failed[test] = failures[0].get("message")
        elif case.findall("skipped"):
            skipped.add(test)
        else:
            passed.add(test)

    causes = {}
    for cause, patterns in suite.get("failures", {}).items():
        for pattern in patterns:
            tests = {test for test in [*passed, *failed] if fnmatchcase(test, f"*.{pattern}")}
            if not tests or tests & passed:
                yield f"{pattern} should fail, but these tests pass, or none has run: {sorted(tests & passed)}"
            causes |= dict.fromkeys(tests, cause)
    yield from (f"{test} failed: {message}" for test, message in failed.items() if test not in causes)
    if len(passed) < suite["target"]:
        yield f"only {len(passed)} tests passed"

    print(f"{name}: {len(passed)} passed (target {suite['target']}), {len(skipped)} skipped themselves, {len(failed)} failed")
    for cause, count in Counter(causes.get(test, "UNEXPECTED") for test in failed).most_common():
        print(f"{count:6} {cause}", flush=True)


if __name__ == "__main__":
    main()
