"""Reads and writes the tables in the documents.

Each table sits between `<!-- NAME -->` and `<!-- /NAME -->`, and ends with a line that says how it
was measured.
"""

import datetime
import os
import pathlib
import re

from cluster import ROOT, run

PAGE, README = "bench/README.md", "README.md"

# Build descriptions, keyed by the binary's directory.
BUILDS = {
    "pgo": "the packaged build, which uses profile-guided optimization. A `cargo install` build reaches 75 to 90% of these rates",
    "dist": "`cargo build --profile dist`, which is more optimized than a `cargo install` build",
    "release": "a `cargo install` build",
}
NO_FIGURE = "not measured"

WAYS = {"proxy": "Pontoon with its proxy", "redis": "Redis 8.8 with Sentinel"}
FAULTS = {
    "kill": "`kill -9`",
    "silent": "the machine drops all packets",
    "cut": "cut off from the other servers",
    "drain": "a planned stop",
}


class Missed(Exception):
    """A complete table that misses its targets. It's written, but the run fails."""


def markdown(rows):
    """Formats a Markdown table. Each row maps column titles to cells."""
    titles = dict.fromkeys(title for row in rows for title in row)
    lines = [titles, ["---"] * len(titles), *([row.get(title, NO_FIGURE) for title in titles] for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def rows_of(table):
    """Parses a Markdown table into the rows that `markdown` takes."""
    lines = (line.split("|")[1:-1] for line in table.splitlines() if line.startswith("|"))
    titles, _, *rows = ([cell.strip() for cell in line] for line in lines)
    return [dict(zip(titles, row)) for row in rows]


def two_digits(figure):
    rounded = float(f"{figure:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"


def medians(runs):
    return "One run." if runs == 1 else f"Medians of {runs} runs."


def build(program):
    profile = pathlib.Path(program).parent.name
    return BUILDS.get(profile, f"the build in `{profile}`")


def stamp(program):
    """Returns a table's footer: the date, commit, build profile and machine."""
    git = lambda *words: run("git", "-C", ROOT, *words).strip()
    changes = git("status", "--porcelain", "--", ".", *(f":!{path}" for path in (PAGE, README)))
    commit = f"`{git('rev-parse', '--short', 'HEAD')}`{' with changes' if changes else ''}"
    profile = pathlib.Path(program).parent.name
    model = re.search(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text())
    cores = f"{len(os.sched_getaffinity(0))} cores of {model[1] if model else os.uname().machine}"
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    machine = f"{cores}, {memory:.0f} GiB of memory, Linux {os.uname().release}"
    return f"<sub>{datetime.date.today()}, commit {commit}, `{profile}/{os.path.basename(program)}`, {machine}.</sub>"


def split(path, name):
    """Returns the text before a table, the table, and the text after it."""
    parts = re.fullmatch(f"(.*<!-- {name} -->\n)(.*)(\n<!-- /{name} -->.*)", path.read_text(), re.DOTALL)
    assert parts, f"{path} has no markers for the table {name}"
    return parts.groups()


def write(path, name, table):
    before, _, after = split(path, name)
    path.write_text(before + table + after)


def by_fault(table):
    """Pivots the failover test's table to one column per fault."""
    rows = {}
    for row in rows_of(table):
        system, client = WAYS[row["way"]], row["client"]
        figures = [row["errors"], row["lost"], row["twice"], row["longest pause, s"].partition(" in ")[0]]
        rows.setdefault((system, client), {"system": system, "client": client})
        rows[system, client][FAULTS[row["fault"]]] = " / ".join(figures)
    return markdown(list(rows.values()))
