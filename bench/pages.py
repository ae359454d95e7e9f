"""Reads and writes the tables in the documents, and draws the chart.

Each table sits between `<!-- NAME -->` and `<!-- /NAME -->`, and ends with a line that says how it
was measured. The chart is drawn from the figures in bench/README.md, so the two always agree.
"""

import datetime
import os
import pathlib
import re

from cluster import ROOT, run

PAGE, README, CHART = "bench/README.md", "README.md", "bench/throughput.svg"

# The chart has one bar per system, and one panel for each of these rows of the `compare` table.
SYSTEMS = ["Pontoon", "etcd", "Redis", "Valkey", "Kvrocks"]
PANELS = {"`SET`, 16 x 64": "`SET`s per second, 1,024 in flight", "`GET`, 16 x 64": "`GET`s per second, 1,024 in flight"}
# Build descriptions, keyed by the binary's directory.
BUILDS = {
    "pgo": "the packaged build, which uses profile-guided optimization. A `cargo install` build is slower",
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

CHART_START = """\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 640 396" font-family="system-ui, sans-serif" font-size="14">
<style>
text { fill: #1f2328 } rect { fill: #8c959f } .Pontoon { fill: #0b6e66 }
@media (prefers-color-scheme: dark) { text { fill: #e6edf3 } rect { fill: #6e7681 } .Pontoon { fill: #4fc3b5 } }
</style>"""
PANEL_HEIGHT, BAR_DISTANCE, BAR_LEFT, BAR_WIDTH_MAX = 198, 30, 70, 490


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


def number(cell):
    return int(cell.replace(",", ""))


def two_digits(figure):
    rounded = float(f"{figure:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"


def build(program):
    profile = pathlib.Path(program).parent.name
    return BUILDS.get(profile, f"the build in `{profile}`")


def stamp(program):
    """Returns a table's footer: the date, commit, build profile and machine."""
    git = lambda *words: run("git", "-C", ROOT, *words).strip()
    changes = git("status", "--porcelain", "--", ".", *(f":!{path}" for path in (PAGE, README, CHART)))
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


def draw(directory):
    """Writes the chart."""
    rows = {row["workload"]: row for row in rows_of(split(directory / PAGE, "compare")[1])}
    panels = [(title, *(rows[workload].get(system, NO_FIGURE) for system in SYSTEMS)) for workload, title in PANELS.items()]
    (directory / CHART).write_text(chart(panels))


def chart(panels):
    """Returns an SVG bar chart that is readable on light and dark pages. A panel is a title and each system's rate."""
    lines = [CHART_START]
    for panel, (title, *rates) in enumerate(panels):
        top = panel * PANEL_HEIGHT
        lines.append(f'<text x="0" y="{top + 20}" font-weight="600">{title.replace("`", "")}</text>')
        measured = {system: rate for system, rate in zip(SYSTEMS, rates) if rate != NO_FIGURE}
        for bar, (system, rate) in enumerate(measured.items()):
            y = top + 34 + bar * BAR_DISTANCE
            width = BAR_WIDTH_MAX * number(rate) / max(map(number, measured.values()))
            lines.append(f'<text x="0" y="{y + 16}">{system}</text>')
            lines.append(f'<rect class="{system}" x="{BAR_LEFT}" y="{y}" width="{width:.1f}" height="22" rx="2"/>')
            lines.append(f'<text x="{BAR_LEFT + width + 8:.1f}" y="{y + 16}">{rate}</text>')
    return "\n".join([*lines, "</svg>\n"])
