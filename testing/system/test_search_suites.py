"""Runs the test suites of libraries that depend on search, through the proxy.

search_suites.toml has each suite's target, and the cause of each expected failure. Any other failure is an error, and so
is an expected failure that passes.
"""

import json
import os
import shutil
import subprocess
import tomllib
from collections import Counter
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

import pytest

from cluster import SYSTEM, TOOLS, client_command

SUITES = tomllib.loads((SYSTEM / "search_suites.toml").read_text())


def suites(packaged):
    return [pytest.param(name, marks=pytest.mark.tools(suite["tool"])) for name, suite in SUITES.items() if ("source" in suite) == packaged]


@pytest.mark.nightly
@pytest.mark.parametrize("name", suites(packaged=True))
def test_search_suites(cluster, name):
    run_suite(cluster, name, TOOLS / SUITES[name]["tool"] / SUITES[name]["source"])


@pytest.mark.manual
@pytest.mark.parametrize("name", suites(packaged=False))
def test_checkout(cluster, name):
    """No package contains these suites, so set PONTOON_CHECKOUT to a clone of the library's repository."""
    run_suite(cluster, name, Path(os.environ["PONTOON_CHECKOUT"]))


def run_suite(cluster, name, source):
    """Copies only the tests from `source`, so that they use the installed library, and runs them."""
    suite = SUITES[name]
    cluster.port = suite.get("port", cluster.port)
    cluster.start(1)
    cluster.start_proxy("--wait-for-majority")
    directory = cluster.directory / "suite"
    shutil.copytree(source / suite["tests"], directory / "tests")
    for file in suite.get("files", []):
        (shutil.copytree if (source / file).is_dir() else shutil.copy)(source / file, directory / file)
    if suite["tool"] == "node-search":
        command = prepare_vitest(directory)
    else:
        command = client_command(suite["tool"], "search/suite.py", cluster.port, "--junit-xml=report.xml")
    subprocess.run(["timeout", "--kill-after=10s", "30m", *map(str, command), *suite["arguments"]], cwd=directory)
    problems = list(check_report(name, ElementTree.parse(directory / "report.xml")))
    assert not problems, "\n".join(problems)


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
