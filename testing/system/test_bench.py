"""Checks that the benchmarks still work, using tiny datasets."""

import pytest

from cluster import ROOT, run
from harness import both_forms


@pytest.mark.tools("redis", "valkey", "kvrocks", "node-applications")
@both_forms(long=[pytest.mark.nightly, pytest.mark.tools("deployment", "python-clients", "node-clients")])
def test_bench(pontoon, short):
    tables = "proxy disk" if short else "summary compare commands leaderboard proxy zones search disk steps failover"
    print(run(ROOT / "bench/run", "--short", "--pontoon", pontoon, *tables.split()))
