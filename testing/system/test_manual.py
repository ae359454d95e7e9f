"""Builds both books and checks their links. Then checks in Chromium that search finds common terms, and that tables and code fit the page."""

import re
from pathlib import Path

import pytest

from cluster import ROOT, run
from harness import both_forms

FIRST_RESULTS = {
    "point-in-time recovery": "operations/undo-mistake",
    "high availability": "guarantees",
    "disaster recovery": "operations/backup",
    "resharding": "operations/shards",
    "network partition": "guarantees",
    "split brain": "guarantees",
    "hash tag": "operations/shards",
    "troubleshooting": "operations/README",
    "corruption": "operations/corrupt-files",
    "mTLS": "operations/tls",
    "downgrade": "operations/upgrade",
    "bootstrap": "operations/start",
    "hardware": "operations/start",
}
CONTRIBUTORS_FIRST_RESULTS = {"backpressure": "design/overload", "CPU": "design/throughput"}
# The pages for users and operators, without their extension and relative to docs/.
USER_PAGES = re.findall(r"\]\((.*)\.md\)", (ROOT / "docs/SUMMARY.md").read_text())


def open_first_result(page, book, term):
    page.goto(f"{book}/index.html")
    page.get_by_role("button", name="Toggle Searchbar").click()
    page.get_by_role("searchbox").press_sequentially(term)
    page.get_by_text(f"for '{term}'").wait_for()
    results = page.locator("#mdbook-searchresults a")
    assert results.count(), f"the search doesn't find {term!r}"
    results.first.click()
    page.locator("main mark").first.wait_for()
    return page.url.partition("?")[0]


def overflowing_blocks(page, book, name):
    """Describes each table or code block of a page that needs horizontal scrolling."""
    page.goto(f"{book}/docs/{name}.html")
    page.evaluate("document.fonts.ready")
    blocks = page.locator("main .table-wrapper, main pre, main pre > code")
    measured = blocks.evaluate_all("blocks => blocks.map(block => [block.scrollWidth - block.clientWidth, block.innerText])")
    return [f"{name}: {excess} px too wide: {text[:60]!r}" for excess, text in measured if excess > 1]


@pytest.mark.tools("mdbook", "browser")
@both_forms()
def test_manual(page, short):
    book = Path(run(ROOT / "packaging/manual").strip()).as_uri()
    for term, name in list(FIRST_RESULTS.items())[: 1 if short else None]:
        assert open_first_result(page, book, term) == f"{book}/docs/{name}.html", term
    for term, name in list(CONTRIBUTORS_FIRST_RESULTS.items())[: 1 if short else None]:
        assert open_first_result(page, f"{book}/contributors", term) == f"{book}/contributors/docs/internals/{name}.html", term
    problems = [block for name in (USER_PAGES[:5] if short else USER_PAGES) for block in overflowing_blocks(page, book, name)]
    assert not problems, "\n".join(problems)
