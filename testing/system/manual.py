#!/usr/bin/env python3
"""Builds the manual with checked links, and searches it in Chromium for the terms that a stranger knows."""

import argparse
import shutil
import site
from pathlib import Path

from cluster import ROOT, TOOLS, install, run

FIRST_RESULTS = {
    "point-in-time recovery": "operations/undo-mistake",
    "high availability": "guarantees",
    "disaster recovery": "operations/backup",
    "resharding": "operations/shards",
    "backpressure": "design/overload",
    "network partition": "guarantees",
    "split brain": "guarantees",
    "hash tag": "operations/shards",
    "CPU": "design/throughput",
    "troubleshooting": "operations/README",
}


def open_first_result(term):
    page.goto(f"{book}/index.html")
    page.get_by_role("button", name="Toggle Searchbar").click()
    page.get_by_role("searchbox").press_sequentially(term)
    page.get_by_text(f"for '{term}'").wait_for()
    results = page.locator("#mdbook-searchresults a")
    assert results.count(), f"the search doesn't find {term!r}"
    results.first.click()
    page.locator("main mark").first.wait_for()
    return page.url.partition("?")[0]


argparse.ArgumentParser(description=__doc__).parse_args()
install("mdbook", "browser")
site.addsitedir(next(TOOLS.glob("browser/python/lib/*/site-packages")))
from playwright.sync_api import sync_playwright  # Only now is it installed.

book = Path(run(ROOT / "packaging/manual").strip()).as_uri()
with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"]).new_page()
    # The machine may be very busy.
    page.set_default_timeout(120_000)
    found = {term: open_first_result(term) for term in FIRST_RESULTS}
wrong = {term: url for term, url in found.items() if url != f"{book}/docs/{FIRST_RESULTS[term]}.html"}
assert not wrong, f"another page comes first: {wrong}"
