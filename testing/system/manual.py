#!/usr/bin/env python3
"""Builds the manual and checks its links. Then checks in Chromium that search finds common terms, and that tables and code fit the page."""

import argparse
import re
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
    "corruption": "operations/corrupt-files",
    "mTLS": "operations/tls",
    "downgrade": "operations/upgrade",
    "bootstrap": "operations/start",
    "hardware": "operations/start",
}
# The pages for users and operators, without their extension and relative to docs/.
USER_PAGES = re.findall(r"\]\((.*)\.md\)", (ROOT / "docs/SUMMARY.md").read_text().split("\n# Internals\n")[0])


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


def overflowing_blocks(name):
    """Describes each table or code block of a page that needs horizontal scrolling."""
    page.goto(f"{book}/docs/{name}.html")
    page.evaluate("document.fonts.ready")
    blocks = page.locator("main .table-wrapper, main pre, main pre > code")
    measured = blocks.evaluate_all("blocks => blocks.map(block => [block.scrollWidth - block.clientWidth, block.innerText])")
    return [f"{name}: {excess} px too wide: {text[:60]!r}" for excess, text in measured if excess > 1]


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--short", action="store_true", help="measure only the first five pages")
pages = USER_PAGES[:5] if parser.parse_args().short else USER_PAGES
install("mdbook", "browser")
site.addsitedir(next(TOOLS.glob("browser/python/lib/*/site-packages")))
from playwright.sync_api import sync_playwright  # Only now is it installed.

book = Path(run(ROOT / "packaging/manual").strip()).as_uri()
with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"]).new_page()
    # The machine may be very busy.
    page.set_default_timeout(120_000)
    found = {term: open_first_result(term) for term in FIRST_RESULTS}
    problems = [block for name in pages for block in overflowing_blocks(name)]
for term, url in found.items():
    if url != f"{book}/docs/{FIRST_RESULTS[term]}.html":
        problems.append(f"searching for {term!r} finds {url} first")
assert not problems, "\n".join(problems)
