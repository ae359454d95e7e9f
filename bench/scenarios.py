"""The tables that follow a cluster through an event: mass expiry, a backup, an archive, an import."""

import concurrent.futures
import os
import pathlib
import random
import re
import shutil
import signal
import statistics
import subprocess
import tempfile
import time

from cluster import SERVERS, Cluster, encode, eventually, info, store_megabytes, wait_for
from pages import markdown
from rates import PORTS_PER_SYSTEM, pontoon, redis
from s3 import BUCKET, S3
from workloads import MILLION, SHORT_VALUE, VALUE, Target, Workload, items, store

OTHER_SETS = Workload("other clients", "SET other:# v")
REMOVAL_SECONDS_MAX = 1_800
ELEMENTS_PER_COMMAND = 64


def other_rate(options, target):
    requests = int(320_000 * options.scale)
    return requests / target.run(OTHER_SETS.scaled(options.scale), requests).seconds


def sleep_until(moment):
    time.sleep(max(0, moment - time.time()))


def expiry(options):
    sessions = int(2 * MILLION * options.scale)
    with Cluster(options.pontoon, options.port) as cluster:
        cluster.bootstrap()
        target = Target(options.port + 1)

        def row(moment):
            memory = max(int(cluster.info(server, "memory")["used_memory_rss"]) for server in SERVERS)
            # A file may be deleted while `du` runs, which is an error.
            disk = subprocess.run(["du", "-sm", cluster.directory], capture_output=True).stdout.split()[0]
            return {
                "": moment,
                "`DBSIZE`": f"{int(cluster.call(1, 'DBSIZE')):,}",
                "MiB of memory": f"{memory >> 20:,}",
                "MiB on disk": f"{int(disk) // len(SERVERS):,}",
                "other `SET`s per second": f"{other_rate(options, target):,.0f}",
            }

        rows = [row("before")]
        # Millions of new keys with a TTL are written several times slower than a burst of overwrites.
        lifetime = 3 + int(6 * sessions / other_rate(options, target))
        first_deadline = time.time() + lifetime
        writes = Workload("sessions", f"SET session:# {SHORT_VALUE} EX {lifetime}", keys=2_000 * MILLION)
        seconds = target.run(writes, sessions).seconds
        assert time.time() < first_deadline, "keys expired before all were written"
        rows.append(row("all keys written"))
        moments = {"half of them expired": seconds / 2, "all expired": seconds}
        for moment, delay in [*moments.items(), ("a minute later", seconds + 60 * options.scale)]:
            sleep_until(first_deadline + delay)
            rows.append(row(moment))
        return markdown(rows)


def fields(options):
    count = int(MILLION * options.scale)
    with pontoon(options.pontoon, options.port) as leader:
        call = leader.connect().call
        # This field keeps the hash alive. Otherwise the servers would free its pages without looking
        # at the fields.
        call("HSET", "leases", "stays", 1)
        other_rate(options, leader)  # Creates the other clients' keys.
        deadline = int(time.time() + 5 + 55 * options.scale)
        leases = items(f"HSETEX leases EXAT {deadline} FIELDS 1000", "lease:# #")
        store([leader], [Workload("leases", "", leases, count)])
        before = statistics.median(other_rate(options, leader) for _ in range(3))
        assert time.time() < deadline, "the fields expired before the other clients were measured"
        sleep_until(deadline)
        rates = [other_rate(options, leader)]
        while "subexpiry=0" not in info(leader.port, "keyspace")["db0"]:
            assert time.time() < deadline + REMOVAL_SECONDS_MAX, "the servers don't remove the fields"
            rates.append(other_rate(options, leader))
        seconds = time.time() - deadline
        assert int(leader.connect().call("HLEN", "leases")) == 1
    share = statistics.harmonic_mean(rates) / before
    assert share >= 0.5, f"the other clients have kept only {share:.0%} of their throughput"
    row = {"fields": f"{count:,}", "other clients' relative throughput": f"{share:.0%}", "removal": f"{seconds:.0f} s"}
    return markdown([row])


def timed(*command, stdin=None):
    """Runs a program. Returns its seconds, and the peak of its memory in MiB."""
    started = time.monotonic()
    process = subprocess.Popen([*map(str, command)], stdin=stdin, stdout=subprocess.DEVNULL)
    peak_kib = 0
    # The peak that `wait4` reports would include the memory of this process.
    while process.poll() is None:
        if peak := re.search(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{process.pid}/status").read_text()):
            peak_kib = int(peak[1])
        time.sleep(0.02)
    assert process.returncode == 0, f"{command} has failed"
    return time.monotonic() - started, peak_kib >> 10


def backup(options):
    megabytes = int(1_000 * options.scale)
    writers = Workload("writers", "INCR counter", clients=6, in_flight=1)
    with Cluster(options.pontoon, options.port + PORTS_PER_SYSTEM) as restored:
        file = restored.directory / "backup"
        with pontoon(options.pontoon, options.port) as leader, concurrent.futures.ThreadPoolExecutor() as threads:
            store_megabytes(leader.port, megabytes)
            saving = threads.submit(timed, options.pontoon, "backup", file, "--servers", f"127.0.0.1:{leader.port}")
            longest_ms = 0
            while not saving.done():
                longest_ms = max(longest_ms, leader.run(writers, 1_200).max_ms)
        row = {
            "size": f"{os.path.getsize(file) / MILLION:,.0f} MB",
            "backup": f"{saving.result()[0]:.1f} s",
            "slowest concurrent write": f"{longest_ms:,.0f} ms",
            "verify": f"{timed(options.pontoon, 'verify', file)[0]:.1f} s",
            "restore": f"{timed(options.pontoon, 'restore', file, '--data', restored.directory / '1')[0]:.1f} s",
        }
        restored.start(1)
        keys = eventually(lambda: restored.call(1, "KEYS", "preload-*"))
        assert len(keys) == megabytes * 10, f"the restored server has {len(keys)} keys"
    return markdown([row])


def archive(options):
    sets = Workload("SET", f"SET key:# {VALUE}").scaled(options.scale)
    requests, turns = int(2 * MILLION * options.scale), 1 if options.short else 5
    with Cluster(options.pontoon, options.port) as cluster:
        s3 = S3(cluster, "minio", options.port + PORTS_PER_SYSTEM)
        cluster.bootstrap()
        leader = Target(options.port + cluster.leader())
        leader.run(sets, requests)  # Creates the keys.
        shares, replays, peak_kib = [], [], 0
        for turn in range(turns):
            alone = leader.run(sets, requests).seconds
            url, name = f"s3://{BUCKET}/{turn}", f"archiver-{turn}"
            archiver = cluster.spawn(name, [options.pontoon, "archive", url, "--servers", cluster.addresses()])
            cluster.await_log(name, "base backup stored")
            archived = leader.run(sets, requests).seconds
            leader.connect().call("GETSET", "last", turn)
            history = [options.pontoon, "history", url, "--command", "getset", "--since", "1h"]
            wait_for("the last write", lambda: subprocess.run(history, capture_output=True).stdout)
            status = pathlib.Path(f"/proc/{archiver.pid}/status").read_text()
            peak_kib = max(peak_kib, int(re.search(r"VmHWM:\s*(\d+)", status)[1]))
            archiver.send_signal(signal.SIGTERM)
            archiver.wait()
            leader.connect().call("PONTOON", "FORGET-ARCHIVE")
            assert cluster.log(name).count("base backup stored") == 1, "the restore wouldn't replay all writes"
            with tempfile.TemporaryDirectory() as directory:
                replays.append(archived / timed(options.pontoon, "restore", url, "--data", directory)[0])
            shares.append(alone / archived)
            shutil.rmtree(s3.directory / "data" / BUCKET / str(turn))
    share, replay = statistics.median(shares), statistics.median(replays)
    row = {
        "relative client throughput": f"{share:.0%}",
        "the archiver's memory": f"{peak_kib >> 10} MiB",
        "restore, compared with the writes": f"{replay:.1f} times as fast",
    }
    assert options.short or share >= 0.85 and peak_kib <= 128 << 10 and replay >= 2, row
    return markdown([row])


def all_types(scale):
    """Yields the commands for 1 GB, times `scale`. As in an append-only file, each adds a few elements."""
    generator = random.Random(1)
    text = lambda length: generator.randbytes(length // 2).hex()
    keys = lambda name, count: (f"{name}:{number}" for number in range(int(count * scale)))

    def collections(command, names, length, element):
        for key in names:
            for first in range(0, length, ELEMENTS_PER_COMMAND):
                numbers = range(first, min(length, first + ELEMENTS_PER_COMMAND))
                yield [command, key, *(word for number in numbers for word in element(number))]

    yield from (["SET", key, text(100)] for key in keys("string", 1_500_000))
    yield from (["SET", key, text(100), "EXAT", 33177117420] for key in keys("session", 500_000))
    yield from (["SET", key, text(10_000)] for key in keys("page", 20_000))
    yield from collections("HSET", keys("hash", 100_000), 20, lambda number: [f"field{number}", text(90)])
    yield from collections("RPUSH", keys("list", 20_000), 100, lambda _: [text(70)])
    yield from collections("SADD", keys("set", 20_000), 100, lambda _: [text(24)])
    yield from collections("ZADD", keys("sorted", 20_000), 100, lambda _: [generator.randrange(MILLION), text(20)])
    for key in keys("stream", 1_000):
        yield from (["XADD", key, f"{number}-1", "event", text(100)] for number in range(1, 501))
    yield from collections("SADD", ["huge"], int(5 * MILLION * scale), lambda _: [text(20)])


def migration(options):
    scale = options.scale / 5
    # A long pipeline must wait instead of failing.
    servers = lambda: pontoon(options.pontoon, options.port, "--request-timeout", "5m")
    measured = {}
    with tempfile.TemporaryDirectory() as directory, open(f"{directory}/commands", "w+b") as commands:

        def pipe(target):
            commands.seek(0)
            return timed("redis-cli", "-p", target.port, "--pipe", "--pipe-timeout", 0, stdin=commands)

        commands.writelines(map(encode, all_types(scale)))
        with redis(options.port + PORTS_PER_SYSTEM, durable=False) as source, servers() as leader:
            pipe(source)
            dump = f"{directory}/dump.rdb"
            source.connect().call("SAVE")
            os.rename(source.connect().call("CONFIG", "GET", "dir")[1] + b"/dump.rdb", dump)
            tools = {
                "import": [dump],
                "compare": [f"redis://127.0.0.1:{source.port}"],
                "export": [dump, "--for", "redis-7.0"],
            }
            for tool, arguments in tools.items():
                command = [options.pontoon, tool, *arguments, "--servers", f"127.0.0.1:{leader.port}"]
                measured[f"`pontoon {tool}`"] = timed(*command)
        with servers() as leader:
            measured["`redis-cli --pipe` into Pontoon's leader"] = pipe(leader)
    return markdown([
        {f"{1_000 * scale:,.0f} MB": title, "time": f"{seconds:.1f} s", "the tool's memory": f"{mebibytes} MiB"}
        for title, (seconds, mebibytes) in measured.items()
    ])
