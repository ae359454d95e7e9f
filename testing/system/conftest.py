"""Shared fixtures. Each test has its own process (see harness.py), so nothing needs to restore global state."""

import contextlib
import itertools
import os
import shutil
import site
import tempfile

import pytest

from cluster import PATIENT, PORT, ROOT, TOOLS, Cluster


@pytest.fixture
def pontoon(pytestconfig):
    """The path of the binary under test. Shell commands can also run it as `pontoon`."""
    binary, directory = str(ROOT / pytestconfig.option.pontoon), tempfile.mkdtemp()
    os.symlink(binary, f"{directory}/pontoon")
    os.environ["PATH"] = f"{directory}:{os.environ['PATH']}"
    return binary


@pytest.fixture(autouse=True)
def teardown():
    """An `ExitStack` that unwinds as part of the test, so it sees the test's exception and can fail the test."""
    return contextlib.ExitStack()


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    with pyfuncitem.funcargs["teardown"]:
        return (yield)


@pytest.fixture
def new_cluster(pontoon, teardown, request, monkeypatch):
    """Creates clusters with the given server flags, and checks them for crashes and divergence at teardown."""
    is_long = any(map(request.node.get_closest_marker, ["nightly", "release"]))
    # Most production servers have several, which a small machine wouldn't test.
    os.environ.setdefault("PONTOON_NETWORK_THREADS", "4" if is_long else "2")
    if not is_long:
        # At the default rate, a short test would end before the first comparison.
        monkeypatch.setenv("PONTOON_CONSISTENCY_CHECK_RATE", "128MiB")
    ports = itertools.count(PORT, 100)
    return lambda *flags, kind=Cluster, **options: teardown.enter_context(kind(pontoon, next(ports), *flags, **options))


@pytest.fixture
def cluster(new_cluster):
    """A cluster with a long request timeout. The test starts its servers."""
    return new_cluster(*PATIENT)


@pytest.fixture
def page():
    """A Chromium page. Needs the `browser` tool."""
    site.addsitedir(next(TOOLS.glob("browser/python/lib/*/site-packages")))
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"]).new_page()
        # The machine may be very busy.
        page.set_default_timeout(120_000)
        yield page
