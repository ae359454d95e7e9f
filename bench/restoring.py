"""The table of a restore of many small segments from a distant bucket.

An archiver would need more than an hour for them. So this module cuts a server's log into segments itself, as docs/formats.md
describes them. A baseline may have format 1.
"""

import asyncio
import ctypes
import io
import itertools
import os
import shutil
import struct
import threading
import time

from cluster import Cluster, Connection, Programs, eventually, run
from pages import markdown
from rates import PORTS_PER_SYSTEM
from s3 import BUCKET, S3

SEGMENTS, ROUND_TRIP_SECONDS = 5_000, 0.020
# The header of an LZ4 frame with independent blocks, and the mark of a block that isn't compressed.
LZ4_HEADER, LZ4_PLAIN = bytes.fromhex("04224d18604082"), 1 << 31


class Relay:
    """Counts the requests to a port, and delays each by a round trip."""

    def __init__(self, target):
        self.target, self.requests, loop = target, 0, asyncio.new_event_loop()
        self.server = loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def serve(self, requests, to_client):
        await asyncio.sleep(ROUND_TRIP_SECONDS)
        replies, to_server = await asyncio.open_connection("127.0.0.1", self.target)
        await asyncio.gather(self.copy(requests, to_server), self.copy(replies, to_client), return_exceptions=True)

    async def copy(self, reader, writer):
        while data := await reader.read(1 << 16):
            if data.startswith((b"GET /", b"HEAD /")):
                self.requests += 1
                await asyncio.sleep(ROUND_TRIP_SECONDS)
            writer.write(data)
        writer.close()


def varint(stream):
    (byte,) = stream.read(1)
    return byte if byte < 128 else byte - 128 + (varint(stream) << 7)


def entries(connection):
    """Yields index, term, clock and bytes of the entries that `PONTOON LOG` sends."""
    while isinstance(reply := connection.read(), bytes):
        stream = io.BytesIO(reply)
        stream.seek(1)
        for _ in range(varint(stream)):
            start = stream.tell()
            index, term, clock, size = (varint(stream) for _ in range(4))
            yield index, term, clock, reply[start : stream.seek(size, io.SEEK_CUR)]


def make_archive(binary, port, directory, count):
    """Writes a base, and a segment for each of the next entries. Returns the index of the last one."""
    xxh3 = ctypes.CDLL("libxxhash.so.0").XXH3_64bits
    xxh3.argtypes, xxh3.restype = [ctypes.c_char_p, ctypes.c_size_t], ctypes.c_uint64
    with Cluster(binary, port) as cluster:
        cluster.start(1)
        eventually(lambda: cluster.call(1, "SET", "counter", 0))
        archiver = cluster.spawn("archiver", [binary, "archive", directory, "--servers", cluster.addresses()])
        cluster.await_log("archiver", "base backup stored")
        archiver.kill()
        archiver.wait()
        (base,) = directory.glob("*/0/base/*")
        shard, fields, connection = base.parent.parent, base.name.split("_"), Connection(port + 1)
        is_old = len(fields) == 4
        for kind in "log", "end":
            shutil.rmtree(shard / kind, ignore_errors=True)
        (shard / "log").mkdir()
        for _ in range(count):
            connection.call("INCR", "counter")
        previous, offset = ([int(fields[0])], int(fields[2])) if is_old else ([*map(int, fields[1:4])], int(fields[4]))
        program = connection.call("PONTOON", "LOG", previous[0])[0]
        later = (entry for entry in entries(connection) if entry[0] > previous[0])
        for index, term, clock, entry in itertools.islice(later, count):
            unix_ms = clock - offset
            body = struct.pack("<8sIQHQ", b"PNTNALOG", 1 if is_old else 5, int(shard.parent.name, 16), 0, 0)
            body += b"" if is_old else struct.pack("<QQQq", *previous, offset)
            body += struct.pack("<qI", offset, len(program)) + program + b"\x01" + entry
            frame = LZ4_HEADER + struct.pack("<I", LZ4_PLAIN | len(body)) + body + bytes(4)
            old = f"{index:020}_{unix_ms}_{index}_{unix_ms}_{offset}"
            new = f"000001_{index:020}_{term}_{unix_ms}_{index}_{term}_{unix_ms}_1_{offset}_{len(frame)}"
            (shard / "log" / f"{old if is_old else new}_{xxh3(frame, len(frame)):016x}").write_bytes(frame)
            previous = [index, term, unix_ms]
    assert len(os.listdir(shard / "log")) == count
    return previous[0]


def table(options):
    rows, count = [], int(SEGMENTS * options.scale)
    with Programs() as programs:
        s3 = S3(programs, "minio", options.port + PORTS_PER_SYSTEM)
        relay = Relay(s3.port)
        for number, (name, binary) in enumerate(options.builds.items()):
            directory = programs.directory / f"archive-{number}"
            last = make_archive(binary, options.port, directory, count)
            s3.upload(directory)
            command = [binary, "restore", f"s3://{BUCKET}/{directory.name}", "--data", directory / "restored"]
            relay.requests, begun = 0, time.monotonic()
            assert f"(log entry {last})" in run(*command, env={**os.environ, "AWS_ENDPOINT": relay.endpoint})
            rows.append({"build": name, "requests": f"{relay.requests:,}", "restore": f"{time.monotonic() - begun:.1f} s"})
            assert number or relay.requests <= count + 20, "an object is read twice"
    return markdown(rows)
