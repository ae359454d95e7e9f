"""`pontoon import --scan` moves everything out of builds whose files this build can't open."""

import pytest

from cluster import PATIENT, ROOT, Connection, eventually, run, wait_for

# In the order of their age.
COMMITS = ["b98aa19e", "adfbb159", "d921c38b", "ebf53396", "93780ba4", "86ada460"]
# A Unix time in ms that no test reaches.
LATER = 33177117420000
# More elements than a scan copies with DUMP.
LARGE = 1500
LIBRARY = "#!lua name=library\nredis.register_function('first', function(keys) return redis.call('GET', keys[1]) end)"

# The settings that each commit has added, with values that aren't the default.
SETTINGS = {
    "b98aa19e": {
        "key-bytes-max": 100_000,
        "value-bytes-max": 20 << 20,
        "sessions-max": 500,
        "session-window": 100,
        "session-ttl": 70_000,
        "reply-bytes-max": 32 << 20,
        "chunks-freed-max": 2000,
    },
    "adfbb159": {"write-steps-max": 1 << 23, "notify-keyspace-events": "xE", "cluster-mode": "yes"},
    "93780ba4": {"write-memory-max": 600 << 20, "db1-bytes-max": 1 << 30, "db1-eviction": "volatile"},
    "86ada460": {"consistency-check-rate": 1 << 20, "db1-reads": "local"},
}
USERS = [
    "anna on >secret ~* &* +@all",
    "shop on >first >second ~cart:* %R~price:* %W~log:* &news.* +@all -@admin -keys +config|get",
    "reader on nopass ~* +@read +select|0",
    "clerk on >clerk ~* +get +session +once +pontoon|members +batch",
    "operator on >operator +@all -pontoon|backup -pontoon|health -pontoon|remove -pontoon|transfer -pontoon|upgrade",
    "gone off",
    "default >old -flushall",
]
INDEXES = {
    "hashes": "PREFIX 2 item: thing: LANGUAGE german SCORE 0.5 STOPWORDS 1 der SCHEMA name TEXT WEIGHT 2 NOSTEM SORTABLE"
    " color TAG SEPARATOR ; CASESENSITIVE price NUMERIC place GEO shape VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    "documents": "ON JSON PREFIX 1 json: SCHEMA $.tags[*] AS tag TAG",
}


def store_keys(call, has):
    """Stores a small and a large key of each type, and a copy of each that expires."""
    for size in 3, LARGE:
        numbers = range(1, size + 1)
        pairs = [word for number in numbers for word in (number, f"v{number}")]
        call("SET", f"string:{size}", bytes(range(256)) * size)
        call("HSET", f"hash:{size}", *pairs)
        call("RPUSH", f"list:{size}", *pairs)
        call("SADD", f"set:{size}", *pairs)
        call("ZADD", f"zset:{size}", *pairs, "-inf", "lowest", "0.1", "fraction")
        call("PFADD", f"hll:{size}", *range(size * 4))
        call("GEOADD", f"geo:{size}", *[word for number in numbers for word in (number / 100, 38.1, number)])
        stream = f"stream:{size}"
        call("EVAL", "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], n .. '-1', 'field', n) end", 1, stream, size)
        call("XGROUP", "CREATE", stream, "idle", "$")
        call("XGROUP", "CREATE", stream, "busy", 0)
        call("XGROUP", "CREATECONSUMER", stream, "busy", "waiting")
        call("XREADGROUP", "GROUP", "busy", "worker", "COUNT", size, "STREAMS", stream, ">")
        call("XACK", stream, "busy", "1-1")
        call("XDEL", stream, "2-1")
        if has("adfbb159"):
            call("HPEXPIREAT", f"hash:{size}", LATER + 1, "FIELDS", 2, 1, 3)
            call("XNACK", stream, "busy", "FAIL", "IDS", 1, "3-1")
        if has("ebf53396"):
            call("JSON.SET", f"json:{size}", "$", f'{{"tags":["a","é"],"half":0.5,"numbers":{list(range(size * 20))}}}')
    for key in call("KEYS", "*"):
        call("COPY", key, b"expiring:" + key)
        call("PEXPIREAT", b"expiring:" + key, LATER)
    call("SET", b"\x00\xff binary", "")
    call("SET", "number", "007")
    call("XGROUP", "CREATE", "empty", "group", 0, "MKSTREAM")
    call("HSET", "item:1", "name", "der Tisch", "color", "Red;blue", "price", 5, "place", "13,38", "shape", bytes(8))


def fill(call, has):
    for commit in filter(has, SETTINGS):
        for name, value in SETTINGS[commit].items():
            call("CONFIG", "SET", name if has("adfbb159") else name.replace("ttl", "ttl-ms"), value)
    for database in 15, 0:
        call("SELECT", database)
        store_keys(call, has)
        for name in INDEXES if has("93780ba4") else []:
            call("FT.CREATE", name, *INDEXES[name].split())
            call("FT.ALIASADD", f"{name}-alias", name)
    # These exceed the default limits.
    call("SET", "k" * 70_000, "long key")
    call("SETRANGE", "long", 17 << 20, "x")
    call("SETBIT", "bitmap", 4_000_000_000 if has("adfbb159") else 160_000_000, 1)
    call("FUNCTION", "LOAD", LIBRARY)
    if has("ebf53396"):
        call("PONTOON", "PIN", 15, 77)
    if has("86ada460"):
        call("ACL", "SETUSER", "wiki", "on", ">wiki", "db=3,4", "~*", "+@search")
    for user in USERS:
        call("ACL", "SETUSER", *(user if has("adfbb159") else user.replace("pontoon|", "")).split())


def fields(reply):
    return dict(zip(reply[::2], reply[1::2]))


def value(call, key):
    """Reads a key without the code that the importer and `pontoon compare` share."""
    match call("TYPE", key):
        case b"string" if key == b"bitmap":
            return call("STRLEN", key), call("BITCOUNT", key), call("BITPOS", key, 1)
        case b"string":
            return call("GET", key)
        case b"hash":
            return fields(call("HGETALL", key))
        case b"list":
            return call("LRANGE", key, 0, -1)
        case b"set":
            return set(call("SMEMBERS", key))
        case b"zset":
            # Builds differ in how many digits they print.
            return [(member, float(score)) for member, score in fields(call("ZRANGE", key, 0, -1, "WITHSCORES")).items()]
        case b"ReJSON-RL":
            return call("JSON.GET", key)
        case b"stream":
            groups = [fields(group) for group in call("XINFO", "GROUPS", key)]
            for group in groups:
                pending = call("XPENDING", key, group[b"name"], "-", "+", LARGE)
                group[b"pending"] = [(id, consumer, deliveries) for id, consumer, _, deliveries in pending]
            return call("XRANGE", key, "-", "+"), groups
    raise AssertionError(f"{key} has an unknown type")


def index(call, name):
    wait_for("the index", lambda: fields(call("FT.INFO", name))[b"indexing"] == b"0")
    info = fields(call("FT.INFO", name))
    parts = b"index_options index_definition attributes stopwords_list aliases num_docs".split()
    return [info.get(part) for part in parts], sorted(call("FT.SEARCH", f"{name}-alias", "*", "NOCONTENT"))


def contents(call, has):
    # The oldest build has today's subcommands of PONTOON as commands.
    users = [user.replace(b"pontoon|", b"") for user in call("ACL", "LIST")]
    found = {"users": users, "functions": call("FUNCTION", "LIST", "WITHCODE")}
    if has("ebf53396"):
        found["pins"] = call("PONTOON", "SHARDS")[2]
    for database in range(16):
        call("SELECT", database)
        for key in call("KEYS", "*"):
            found[database, key] = call("PEXPIRETIME", key), value(call, key)
            if has("adfbb159") and b"hash:" in key:
                found[database, key, "fields"] = call("HPEXPIRETIME", key, "FIELDS", 3, 1, 2, 3)
        for name in call("FT._LIST") if has("93780ba4") else []:
            found[database, "index", name] = index(call, name.decode())
    return found


@pytest.mark.release
@pytest.mark.parametrize("commit", [pytest.param(commit, marks=pytest.mark.tools(f"pontoon-{commit}")) for commit in COMMITS])
def test_scan_moves_everything(new_cluster, commit):
    has = lambda other: COMMITS.index(other) <= COMMITS.index(commit)
    source, target = new_cluster(*PATIENT), new_cluster(*PATIENT)
    source.binary = run(ROOT / "testing/build-commit", commit).strip()

    def connect(cluster, password=None):
        connection = eventually(lambda: Connection(cluster.port + 1, password=password))
        eventually(lambda: connection.call("GET", "ready"))
        return connection.call

    source.start(1)
    fill(connect(source), has)
    source.stop(1)
    source.start(1)
    expected = contents(connect(source, "old"), has)

    target.start(1)
    connect(target)
    url = f"redis://anna:secret@{source.address(1)}"
    print(run(target.binary, "import", url, "--scan", "--servers", target.address(1), cwd=target.directory))

    call = connect(target, "old")
    found = contents(call, has)
    assert [name for name in {*expected, *found} if expected.get(name) != found.get(name)] == []
    for added in filter(has, SETTINGS):
        for name, setting in SETTINGS[added].items():
            assert call("CONFIG", "GET", name)[1].decode() == str(setting), name
    call("SELECT", 0)
    assert call("FCALL", "first", 1, "number") == b"007"
    assert b"no permissions" in call("ACL", "DRYRUN", "operator", "PONTOON", "REMOVE", 2)
    assert call("ACL", "DRYRUN", "clerk", "PONTOON", "MEMBERS") == b"OK"
    call("AUTH", "shop", "second")
    with pytest.raises(ConnectionError, match="NOPERM"):
        call("SET", "price:1", 0)
    run(target.binary, "compare", url, "--servers", target.address(1), env={"PONTOON_PASSWORD": "old"})
