"""Measures CPU time per step, to check the cost model behind `write-steps-max`.

Each heavy write runs on a new server. Only the apply thread is timed, because other requests wait for it.
"""

import json
import re
import urllib.request
from pathlib import Path

from cluster import ADMIN, Cluster, Connection, eventually, progress
from pages import Missed, markdown

RATIO_MAX = 4
SECONDS_MAX = 8
# Elements per request while the data is being stored.
BATCH = 50_000

ITEM = {"id": 123456, "name": "product-123456", "price": 19.99, "tags": ["new", "sale"], "stock": True, "note": "x" * 9}
JOB = """'{"type":"reminder","user":' .. (1e6 + i) .. ',"text":"' .. ('Your week in review. '):rep(46) .. '"}'"""
SCATTERED = "i * 7919 % 1000003"


def script(text):
    """Returns a write that runs a script, which processes elements `first` to `n`."""
    return lambda _, n, first=1: ["EVAL", f"local first, n, call = {first}, {n}, redis.call {text}", 0]


def each(body, before=""):
    return script(f"{before} for i = first, n do {body} end")


def repeat(times, arguments):
    return script(f"for _ = 1, {times} do call({arguments}) end")


def command(line):
    return lambda *_: line.split()


def restore(key):
    return lambda connection, _: ["RESTORE", "copy", 0, connection.call("DUMP", key)]


KEYS = each("call('SET', 'key:' .. i, 'value')")
HASHES = each("call('HSET', 'job:' .. i, 'name', 'mail', 'data', ('d'):rep(100), 'attempts', 1)")
LIST = each(f"call('RPUSH', 'list', {SCATTERED})")
SET = each("call('SADD', 'set', 'user:' .. i)")
ZSET = each(f"call('ZADD', 'zset', {SCATTERED}, 'user:' .. i)")
JOBS = each(f"call('ZADD', 'due', i, {JOB})")
STREAM = each("call('XADD', 'stream', i, 'event', 'click', 'user', i)")
PLACES = each("call('GEOADD', 'places', i % 997 / 1000, i % 991 / 1000, 'shop:' .. i)")
DOCUMENT = each(f"call('JSON.ARRAPPEND', 'doc', '$', '{json.dumps(ITEM)}')", "call('JSON.SET', 'doc', '$', '[]', 'NX')")
MEGABYTES = each("call('SET', 'big:' .. i, value)", "local value = ('0123456789abcdef'):rep(65536)")
MOVE_JOBS = """local due = call('ZRANGE', 'due', 0, -1) call('ZREMRANGEBYRANK', 'due', 0, -1)
for i = 1, #due, 100 do call('RPUSH', 'queue', unpack(due, i, math.min(i + 99, #due))) end"""

# The title, the number of elements, the write that stores the data, and the measured write.
WRITES = [
    ("script: `SET` of new keys", 300_000, None, KEYS),
    ("script: `SET` of 4 KB with an expiry", 50_000, None, each("call('SET', i, value, 'EX', 1000)", "local value = ('v'):rep(4000)")),
    ("script: `SET` of 1 MiB", 200, None, MEGABYTES),
    ("script: `GET`", 300_000, KEYS, each("call('GET', 'key:' .. i)")),
    ("script: `INCR` of one key", 400_000, None, each("call('INCR', 'counter')")),
    ("script: `HGET` and `DEL` of jobs", 150_000, HASHES, each("local k = 'job:' .. i call('HGET', k, 'parent') call('DEL', k, k .. ':logs', k .. ':lock')")),
    ("script: `LPOP`", 150_000, LIST, each("call('LPOP', 'list')")),
    ("script: `ZADD`", 100_000, None, ZSET),
    ("script: `ZSCORE`", 200_000, ZSET, each("call('ZSCORE', 'zset', 'user:' .. i)")),
    ("script: `ZRANGE` with fractional scores", 5_000, each("call('ZADD', 'zset', i / 7, i)"), repeat(100, "'ZRANGE', 'zset', 0, -1, 'WITHSCORES'")),
    ("script: `LPOS` without a match", 5_000, LIST, repeat(1000, "'LPOS', 'list', 'absent'")),
    ("script: `BITCOUNT` of 1 MiB", 200, MEGABYTES, each("call('BITCOUNT', 'big:' .. i)")),
    ("script: `XADD`", 100_000, None, STREAM),
    ("script: `PFADD`", 50_000, None, each("call('PFADD', 'visitors', i)")),
    ("script: `SCAN`", 300_000, KEYS, script("local at = '0' repeat at = call('SCAN', at, 'COUNT', 1000)[1] until at == '0'")),
    ("script: read similar strings of 1 KB", 70_000, JOBS, script("return #call('ZRANGE', 'due', 0, -1)")),
    ("script: move due jobs of 1 KB", 70_000, JOBS, script(MOVE_JOBS)),
    ("Lua: arithmetic", 10_000_000, None, each("x = x + i % 7", "local x = 0")),
    ("Lua: tables and strings", 200_000, None, each("all[i] = {id = 'job:' .. i}", "local all = {}")),
    ("Lua: `cjson`", 50_000, None, each(f"cjson.encode(cjson.decode('{json.dumps(ITEM)}'))")),
    ("Lua: patterns", 200_000, None, each("('bull:mail:12345:logs'):match('^(.*):(%d+)')")),
    ("`MSET`", 250_000, None, lambda _, n: ["MSET", *(word for i in range(n) for word in (f"key:{i}", "value"))]),
    ("`DEL`", 300_000, KEYS, lambda _, n: ["DEL", *(f"key:{i}" for i in range(n))]),
    ("`RPUSH`", 500_000, None, lambda _, n: ["RPUSH", "list", *(f"1700000000.{i}" for i in range(n))]),
    ("`HSET`", 250_000, None, lambda _, n: ["HSET", "hash", *(word for i in range(n) for word in (f"field:{i}", i))]),
    ("`SUNIONSTORE`", 300_000, SET, command("SUNIONSTORE copy set")),
    ("`ZUNIONSTORE`", 500_000, ZSET, command("ZUNIONSTORE copy 1 zset")),
    ("`ZREMRANGEBYRANK`", 300_000, ZSET, lambda _, n: ["ZREMRANGEBYRANK", "zset", 0, n // 2]),
    ("`SORT` with `STORE`", 500_000, LIST, command("SORT list STORE copy")),
    ("`GEOSEARCHSTORE`", 200_000, PLACES, command("GEOSEARCHSTORE copy places FROMLONLAT 0 0 BYRADIUS 500 km ASC")),
    ("`COPY` of a sorted set", 70_000, JOBS, command("COPY due copy")),
    ("`BITOP`", 200, MEGABYTES, lambda _, n: ["BITOP", "XOR", "copy", *(f"big:{i + 1}" for i in range(n))]),
    ("`RESTORE` of a set", 300_000, SET, restore("set")),
    ("`JSON.SET`", 100_000, None, lambda _, n: ["JSON.SET", "doc", "$", json.dumps([ITEM] * n)]),
    ("`JSON.NUMINCRBY` of all matches", 100_000, DOCUMENT, command("JSON.NUMINCRBY doc $..price 1")),
    ("`JSON.DEL` with a pattern", 100_000, DOCUMENT, command('JSON.DEL doc $[?(@.name=~"[a-z]+-9")]')),
]

# Writes whose steps may be arbitrarily cheap, with the reason. They still must not be too expensive.
OVERCHARGED = {
    "script: `BITCOUNT` of 1 MiB": "is priced by the bytes that it reads, which a CPU with fast memory counts much sooner",
    "`BITOP`": "is priced by the bytes that it reads, which a CPU with fast memory and wide vectors combines much sooner",
}
assert OVERCHARGED.keys() <= {title for title, *_ in WRITES}, "an exemption names no write"


def usage(cluster):
    """Returns the server's steps so far, and the CPU time of its apply thread in µs."""
    with urllib.request.urlopen(f"http://{cluster.address(1, ADMIN)}/metrics") as page:
        steps = float(re.search(r"^pontoon_write_steps_total\S* (\S+)", page.read().decode(), re.M)[1])
    threads = Path(f"/proc/{cluster.processes[1].pid}/task").iterdir()
    applying = next(thread for thread in threads if (thread / "comm").read_text() == "pontoon-apply\n")
    return steps, int((applying / "schedstat").read_text().split()[0]) / 1000


def measure(options, count, fill, write):
    """Returns the steps of a write, its CPU time in µs, and the default of `write-steps-max`."""
    with Cluster(options.pontoon, options.port, "--request-timeout", "1m") as cluster:
        cluster.start(1)
        eventually(lambda: cluster.call(1, "EVAL", "return 1", 0))
        connection = Connection(options.port + 1)
        for first in range(1, count + 1, BATCH) if fill else []:
            connection.call(*fill(connection, min(count, first + BATCH - 1), first))
        request = write(connection, count)
        before = usage(cluster)
        connection.call(*request)
        steps, micros = (after - before for after, before in zip(usage(cluster), before))
        return steps, micros, int(connection.call("CONFIG", "GET", "write-steps-max")[1])


def table(options):
    rows, prices = [], {}
    for title, count, fill, write in WRITES:
        if not re.search(options.only, title.replace("`", "")):
            continue
        progress(f"  {title}")
        count = max(1, int(count * options.scale))
        runs = sorted((measure(options, count, fill, write) for _ in range(options.runs)), key=lambda run: run[1])
        steps, micros, steps_max = runs[len(runs) // 2]
        prices[title] = micros / steps
        rows.append({"write": title, "elements": f"{count:,}", "steps": f"{steps:,.0f}", "CPU time, ms": f"{micros / 1000:,.0f}", "µs per step": f"{prices[title]:.2f}"})
    highest = max(prices.values())
    lowest = min((price for title, price in prices.items() if title not in OVERCHARGED), default=highest)
    ratio, seconds = highest / lowest, highest * steps_max / 1e6
    text = f"""{markdown(rows)}

The most expensive step takes {ratio:.1f} times as long as the cheapest one that isn't exempt.
At that rate, the default of {steps_max:,} steps takes {seconds:.1f} s."""
    if (ratio > RATIO_MAX or seconds > SECONDS_MAX) and not options.short:
        raise Missed(text)
    return text
