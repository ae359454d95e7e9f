"""Compares Pontoon with RedisJSON 2.8.3. Set PONTOON_REDIS_JSON to the path of your own rejson.so.

Random requests must get the same replies in both protocols, and leave the same documents. They avoid the differences listed in
docs/commands.md and docs/json.md. Then documents move from Redis to Pontoon and back, and must be equal.
"""

import collections
import json
import os
import random
import re

import pytest

from cluster import Connection, eventually, run, wait_for

KEYS = ["k1", "k2", "k3"]
NAMES = ["a", "b", "c", "d-e", "7", "q'", "é"]
SCALARS = [None, True, False, 0, 1, 2, -3, 2.0, 0.5, -1.25, 1e20, 2**53 + 1, "", "a", "Ab", 'é"\\\n]', "x" * 300]
# V: a value. N: a number. S: a string. I: an index. P: a path. K: a key.
READS = """GET; GET P; GET P; GET P; GET P P; GET INDENT > NEWLINE / SPACE _ P; MGET K P; TYPE; TYPE P; RESP P; STRLEN P; ARRLEN P;
    ARRLEN; OBJLEN P; OBJKEYS P; ARRINDEX P V; ARRINDEX P V I; ARRINDEX P V I I""".split(";")
WRITES = """SET P V; SET P V NX; SET P V XX; MSET P V; MERGE P V; MERGE P V; DEL P; FORGET P; CLEAR P; TOGGLE P; NUMINCRBY P N;
    NUMMULTBY P N; NUMPOWBY P 2; STRAPPEND P S; STRAPPEND S; ARRAPPEND P V V; ARRINSERT P I V; ARRPOP; ARRPOP P I; ARRTRIM P I I""".split(";")
# Rewrites RedisJSON 2.8.3's error messages to match Redis 8.8's.
ERRORS = [(rb"Path '.*' does", b"Path does"), (rb" but found .*", b""), (rb"^-Err", b"-ERR")]


class RawConnection(Connection):
    """Keeps the type of each reply, and understands RESP3."""

    def read(self):
        line = self.replies.readline()[:-2]
        if line in (b"$-1", b"_"):
            return None
        if line[:1] == b"$":
            return self.replies.read(int(line[1:]) + 2)[:-2].decode()
        if line[:1] in b"*%":
            return [self.read() for _ in range(int(line[1:]) * (1 + line.startswith(b"%")))]
        for old, new in ERRORS:
            line = re.sub(old, new, line)
        return line


def value(levels, is_large=False):
    if levels == 0 or not is_large and random.random() < 0.4:
        return random.choice(SCALARS)
    children = [value(levels - 1) for _ in range(random.randrange(6))] + ["y" * 4100] * is_large
    random.shuffle(children)
    return children if random.random() < 0.5 else dict(zip(random.sample(NAMES, len(children)), children))


def condition(levels=2):
    if levels and random.random() < 0.3:
        return random.choice(["{} && {}", "{}||{}", "({} || {})"]).format(condition(levels - 1), condition(levels - 1))
    left, right = random.choice(["@", "@", "@.a", "@.b", "@[0]"]), random.choice(["1", "2", "0.5", '"a"', "true", "null", "@.c", "$.a", "$[0]"])
    return random.choice([left, f'{left} =~ "(?i)^a"', *(f"{left}{sign}{right}" for sign in ["==", "!=", "<", "<=", ">", ">="])])


def step(matches, filtered):
    """Returns a random path step that usually fits the matches so far. Indexes never underflow, and only `filtered` types get filters."""
    shortest = min((len(match) for match in matches if isinstance(match, list) and match), default=1)
    bound = lambda: random.choice(["", random.randint(-6, 6)])
    of_arrays = [f"[{random.randint(-shortest, 4)}]"] * 3 + ["[2,0]", f"[{bound()}:{bound()}]", f"[{bound()}::2]"]
    of_objects = [f".{random.choice(NAMES[:5])}", f"[{json.dumps(random.choice(NAMES), ensure_ascii=False)}]"] * 2 + ["['b','a']"]
    filters = [f"[?({condition()})]"] * 3 * all(isinstance(match, filtered) for match in matches)
    is_array = bool(matches) and isinstance(matches[0], list)
    suited = of_arrays if is_array == (random.random() < 0.9) else of_objects
    return random.choice(suited + filters + [".*", "[*]", "..a", "..*", "..[0]"])


def path(redis, key, command):
    text, keys = "$", KEYS if command == "MGET" else [key]
    matches_of = lambda text: [match for key in keys for match in json.loads(redis.call("JSON.GET", key, text) or "[]")]
    for _ in range(random.choice([0, 1, 1, 1, 2, 2, 3])):
        text += step(matches_of(text), list if any(line.split()[0] == command for line in WRITES) else (list, dict))
    # The versions differ if such a write has a match inside another one, or one match twice.
    if command in "SET MSET MERGE CLEAR DEL FORGET ARRINSERT ARRPOP ARRTRIM".split() and ".." in text:
        if text.count("..") > 1 or any(isinstance(match, (list, dict)) and match for match in matches_of(text)):
            return path(redis, key, command)
    return text if random.random() < 0.65 else text[1:] or "."


def request(redis):
    key = random.choice(KEYS)
    if random.random() < 0.1:
        return ["JSON.SET", key, "$", json.dumps(value(3, is_large=random.random() < 0.5))]
    command, *words = random.choice(READS + WRITES).split()
    draw = {
        "V": lambda: json.dumps(value(random.choice([0, 2]))),
        "N": lambda: random.choice(["1", "-2", "0.5", "2.0"]),
        "S": lambda: json.dumps(random.choice(NAMES)),
        "I": lambda: str(random.randint(-6, 6)),
        "P": lambda: path(redis, key, command),
        "K": lambda: random.choice(KEYS),
    }
    return [f"JSON.{command}", key, *(draw[word]() if word in draw else word for word in words)]


def unordered(text):
    return json.dumps(json.loads(text), sort_keys=True) if isinstance(text, str) else text


def verdict(words, before, replies, documents):
    """Classifies a request's outcome, or returns `None` for an unknown difference. Redis comes first in each pair."""
    removes = words[0] in ("JSON.DEL", "JSON.FORGET")
    if replies[0] == replies[1]:
        if documents[0] == documents[1]:
            return "equal"
        if (removes or words[0] == "JSON.MERGE") and unordered(documents[0]) == unordered(documents[1]):
            return "the order of members after a removal"
        if isinstance(replies[1], bytes) and replies[1].startswith(b"-") and documents[1] == before:
            return "a write that fails changes nothing"
        if removes and documents in (["[]", None], ["{}", None]):
            return "deleting the root's last child deletes the key"
    elif words[0] == "JSON.GET" and len(words) == 4 and unordered(replies[0]) == unordered(replies[1]):
        return "the order of several paths"
    elif replies[1] == b"-ERR numeric overflow":
        return "an integer overflows"


def compare_replies(ports, count):
    servers, verdicts = [RawConnection(port) for port in ports], collections.Counter()
    both = lambda *words: [server.call(*words) for server in servers]
    for number in range(count):
        if number == count // 2:
            both("HELLO", 3)
        words = request(servers[0])
        before, replies, documents = servers[0].call("JSON.GET", words[1]), both(*words), both("JSON.GET", words[1])
        verdicts[result := verdict(words, before, replies, documents)] += 1
        if not result:
            print(re.sub(r"(\w)\1{99,}", r"\1...", f"{words} on {before}:\n  {replies}\n  {documents}"), flush=True)
        if documents[0] != documents[1]:
            servers[1].call(*(["JSON.SET", words[1], "$", documents[0]] if documents[0] else ["DEL", words[1]]))
    print(f"{count:,} requests: {dict(verdicts)}")
    assert not verdicts[None], "the requests above differ"
    both("FLUSHALL")


def start_redis(cluster, port, file):
    flags = ["--port", port, "--bind", "127.0.0.1", "--dir", cluster.directory, "--dbfilename", file, "--save", ""]
    cluster.spawn(file, ["redis-server", *flags, "--repl-diskless-sync-delay", 0, "--loadmodule", os.path.abspath(os.environ["PONTOON_REDIS_JSON"])])
    eventually(lambda: Connection(port).call("DBSIZE"))
    return Connection(port)


def move_documents(cluster, redis, url):
    documents = {f"small:{number}": value(4, is_large=number % 10 == 0) for number in range(1000)}
    documents |= {"array": [value(2) for _ in range(50_000)], "object": {str(name): value(2) for name in range(50_000)}}
    for key, document in documents.items():
        redis.call("JSON.SET", key, "$", json.dumps(document))
    pontoon = Connection(cluster.port + 1)
    tool = lambda *words: run(cluster.binary, *words, "--servers", cluster.addresses(), cwd=cluster.directory)

    def check(way, server):
        assert all(server.call("JSON.GET", key) == redis.call("JSON.GET", key) for key in documents), way
        print(f"{way}: {len(documents):,} documents are equal")

    redis.call("SAVE")
    for way, source in ("a file", ["in.rdb"]), ("a scan", [url, "--scan"]):
        tool("import", *source)
        check(f"import of {way}", pontoon)
        pontoon.call("FLUSHALL")
    cluster.spawn("import", [cluster.binary, "import", url, "--restart", "--servers", cluster.addresses()], cwd=cluster.directory)
    wait_for("the snapshot", lambda: int(pontoon.call("DBSIZE")) == len(documents))
    redis.call("JSON.ARRAPPEND", "array", "$", "1e2")
    redis.call("JSON.MSET", "object", "$.new", "null", "small:1", "$", "{}")
    tool("import", "--finish", "--writers-stopped")
    tool("compare", url)
    check("import of a running server", pontoon)
    tool("export", "out.rdb", "--for", "redis-8.8")
    check("export", back := start_redis(cluster, cluster.port + 5, "out.rdb"))
    for key in documents:
        pontoon.call("RESTORE", key, 0, redis.call("DUMP", key), "REPLACE")
        back.call("RESTORE", key, 0, pontoon.call("DUMP", key), "REPLACE")
    check("DUMP and RESTORE, there and back", back)


@pytest.mark.manual
@pytest.mark.in_memory
@pytest.mark.tools("redis")
def test_redis_json(cluster):
    random.seed(1)
    cluster.start(1)
    source = start_redis(cluster, cluster.port + 4, "in.rdb")
    eventually(lambda: cluster.call(1, "DBSIZE"))
    compare_replies([cluster.port + 4, cluster.port + 1], 100_000)
    move_documents(cluster, source, f"redis://127.0.0.1:{cluster.port + 4}")
