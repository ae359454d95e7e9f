"""Locks and job queues as applications use them: with a round trip per step, and with blocked workers."""

from collections.abc import Iterator

from loads import write
from workloads import MILLION, RELEASE, VALUE, Workload, evalsha, scripts


def consumer_group(_keys: int) -> Iterator[list[str]]:
    yield ["XGROUP", "CREATE", "events", "workers", "$", "MKSTREAM"]


WORKLOADS = [
    Workload(
        "lock and unlock, 500 connections",
        f"SET lock:__rand_1st__ owner NX PX 30000 | {evalsha(RELEASE)} 1 lock:__rand_1st__ owner",
        scripts,
        # With this many keys, a lock is practically never taken already.
        keys=1000 * MILLION,
        clients=500,
        in_flight=1,
        load=write,
    ),
    Workload(
        "list queue, 50 producers and 50 workers",
        f"LPUSH jobs {VALUE}",
        worker="BRPOP jobs 0",
        in_flight=1,
        load=write,
    ),
    Workload(
        "stream queue, 50 producers and 50 workers",
        f"XADD events MAXLEN ~ 100000 * job {VALUE}",
        consumer_group,
        worker="XREADGROUP GROUP workers __client_n__ COUNT 1 BLOCK 0 STREAMS events > | XACK events workers __entry_id__",
        in_flight=1,
        load=write,
    ),
]
