"""The pytest plugin that selects a tier, installs each test's tools, and isolates the test."""

import os
import signal

import pytest
from _pytest.runner import runtestprotocol

from cluster import ROOT, install, run
from isolation import isolated

SHORT_MINUTES_MAX = 20
MINUTES_MAX = {"release": 45, "nightly": 60, "manual": 180}
TIMING_SENSITIVE = [pytest.mark.priority, pytest.mark.in_memory]


def both_forms(short=(), long=pytest.mark.nightly):
    """Runs a test with its `short` parameter set to true and to false. The arguments are each form's markers."""
    return pytest.mark.parametrize("short", [pytest.param(True, id="short", marks=short), pytest.param(False, id="long", marks=long)])


def pytest_addoption(parser):
    description = "the binary to test (default: $PONTOON_CI_BINARY, or a new debug build)"
    parser.addoption("--pontoon", default=os.environ.get("PONTOON_CI_BINARY"), help=description)


def pytest_configure(config):
    # Clean up after SIGTERM as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A long form runs only if you ask for its tier or its name.
    if not config.option.markexpr and not any("::" in argument for argument in config.args):
        config.option.markexpr = f"not ({' or '.join(MINUTES_MAX)})"


def pytest_runtest_protocol(item):
    config, hook = item.config, item.ihook
    hook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    call = pytest.CallInfo.from_call(lambda: run_isolated(item), "call", reraise=KeyboardInterrupt)
    if call.excinfo:
        item.add_report_section("call", "output", "".join(config.pluginmanager.getplugin("capturemanager").read_global_capture()))
        reports = [pytest.TestReport.from_item_and_call(item, call)]
    else:
        reports = [hook.pytest_report_from_serializable(config=config, data=data) for data in call.result]
    for report in reports:
        hook.pytest_runtest_logreport(report=report)
    hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def run_isolated(item):
    """Runs a test and its fixtures in new namespaces, and returns the serialized reports."""
    config, markers = item.config, {marker.name for marker in item.iter_markers()}
    # These steps may download files, which is impossible on the test's private network.
    install("network", *{tool for marker in item.iter_markers("tools") for tool in marker.args})
    if "pontoon" in item.fixturenames and not config.option.pontoon:
        run("cargo", "build", "--locked", "--quiet", cwd=ROOT)
        config.option.pontoon = "target/debug/pontoon"

    def test():
        # Third-party suites that a test starts must not mistake themselves for parallel workers.
        if os.environ.pop("PYTEST_XDIST_WORKER", None) and "priority" not in markers:
            os.nice(10)
        reports = runtestprotocol(item, log=False)
        reports[-1].usage = sum(report.duration for report in reports), sum(os.times()[:4])
        return [item.ihook.pytest_report_to_serializable(config=config, report=report) for report in reports]

    minutes = max((MINUTES_MAX[tier] for tier in markers & {*MINUTES_MAX}), default=SHORT_MINUTES_MAX)
    return isolated(test, 60 * minutes, "in_memory" in markers, "containers" in markers)


def pytest_terminal_summary(terminalreporter):
    reports = [report for report in terminalreporter.getreports("") if hasattr(report, "usage")]
    for report in sorted(reports, key=lambda report: report.usage):
        terminalreporter.line("{:5.0f} s {:5.0f} s CPU  {}".format(*report.usage, report.nodeid))
