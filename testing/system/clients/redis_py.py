"""Uses a cluster through redis-py: python3 redis_py.py CERTIFICATE PORT PORT PORT. Kills the leader."""

import os
import signal
import sys

import cluster
import redis
import redis.sentinel

CERTIFICATE = sys.argv[1]
PORTS = [int(port) for port in sys.argv[2:]]
TAKE = """
local left = tonumber(redis.call('GET', KEYS[1]) or ARGV[1])
if left < 1 then return redis.error_reply('EMPTY nothing is left') end
redis.call('SET', KEYS[1], left - 1, 'PX', ARGV[2])
return {left - 1, redis.call('PTTL', KEYS[1]) > 0}
"""


def connect(port, **options):
    return redis.Redis(port=port, decode_responses=True, socket_timeout=60, **options)


def eventually(attempt):
    """Retries a call that may fail while there is no leader."""
    return cluster.eventually(attempt, errors=(redis.ConnectionError, redis.TimeoutError, redis.ResponseError))


def expect(error, text, call):
    try:
        call()
    except error as caught:
        assert text in str(caught), caught
    else:
        raise AssertionError(f"no error with {text!r}")


def strings(a, b):
    assert a.set("text", "héllo", ex=600) and b.get("text") == "héllo"
    assert 0 < b.ttl("text") <= 600
    assert a.set("text", "x", nx=True) is None
    assert a.set("text", "x", get=True) == "héllo"
    assert b.mget("text", "missing") == ["x", None]
    assert a.incrby("count", 5) == 5 and b.incrbyfloat("count", 0.5) == 5.5
    assert a.rename("count", "counted") and b.exists("count", "counted") == 1
    assert {key for key in b.scan_iter(match="count*", count=2)} == {"counted"}
    expect(redis.ResponseError, "not an integer", lambda: a.incr("text"))


def databases(port):
    other = connect(port, db=3)
    assert other.set("here", 1) and other.dbsize() == 1
    assert not connect(port).exists("here")
    assert other.flushdb() and other.dbsize() == 0


def pipelines(a, b):
    with a.pipeline(transaction=False) as pipe:
        for number in range(1000):
            pipe.set(f"many:{number}", number)
        pipe.incr("text")
        replies = pipe.execute(raise_on_error=False)
    assert replies[:1000] == [True] * 1000 and isinstance(replies[1000], redis.ResponseError)
    assert b.mget(f"many:{number}" for number in range(1000)) == [str(n) for n in range(1000)]
    assert b.delete(*(f"many:{number}" for number in range(1000))) == 1000


def transactions(a, b):
    with a.pipeline() as pipe:
        assert pipe.set("left", 10).decrby("left", 3).get("left").execute() == [True, 7, "7"]
        pipe.watch("left")
        left = int(pipe.get("left"))
        b.set("left", 100)
        pipe.multi()
        pipe.set("left", left - 1)
        expect(redis.WatchError, "", pipe.execute)
    a.transaction(lambda pipe: (pipe.get("left"), pipe.multi(), pipe.incr("left")), "left")
    assert b.get("left") == "101"


def scripts(a, b):
    take = a.register_script(TAKE)
    assert take(["tokens"], [2, 60_000]) == [1, 1]
    assert take(["tokens"], [2, 60_000], client=b) == [0, 1]
    expect(redis.ResponseError, "EMPTY nothing is left", lambda: take(["tokens"], [2, 60_000]))
    assert b.script_exists(take.sha) == [True]
    with b.pipeline() as pipe:
        take(["others"], [5, 60_000], client=pipe)
        assert pipe.get("others").execute() == [[4, 1], "4"]
    assert a.eval("return cjson.decode(ARGV[1]).list[2]", 0, '{"list": [1, "two"]}') == "two"


def locks(a, b):
    lock = a.lock("lock", timeout=60)
    assert lock.acquire() and lock.owned()
    assert not b.lock("lock", timeout=60).acquire(blocking=False)
    assert lock.extend(60) and lock.reacquire()
    lock.release()
    with b.lock("lock", timeout=60, blocking_timeout=30):
        expect(redis.exceptions.LockError, "", lock.release)


def users(port, protocol):
    """A restricted user can work over TLS, and is denied everything outside its permissions."""
    root, password = connect(PORTS[0], protocol=protocol), connect(PORTS[0]).acl_genpass()
    assert root.acl_setuser(
        "shop", enabled=True, reset=True, passwords=[f"+{password}"], keys=["cart:*"], categories=["+@all", "-@dangerous"]
    )
    assert root.acl_getuser("shop")["flags"] == ["on"] and "shop" in root.acl_users()
    assert root.acl_dryrun("shop", "get", "order:1") != "OK"
    tls = {"ssl": True, "ssl_ca_certs": CERTIFICATE}
    shop = connect(port, protocol=protocol, username="shop", password=password, **tls)
    # The other servers know the user as soon as they have applied the change.
    assert eventually(lambda: shop.set("cart:1", "book")) and shop.acl_whoami() == "shop"
    with shop.pipeline() as pipe:
        for number in range(500):
            pipe.hset("cart:2", f"item {number}", "x" * 1000)
        assert pipe.execute() == [1] * 500
    assert shop.hgetall("cart:2") == {f"item {number}": "x" * 1000 for number in range(500)}
    expect(redis.exceptions.NoPermissionError, "key", lambda: shop.get("order:1"))
    expect(redis.ResponseError, "No permissions to access a key", lambda: shop.eval("return redis.call('GET', 'order:1')", 0))
    expect(redis.exceptions.NoPermissionError, "flushall", shop.flushall)
    assert root.acl_log()[0]["username"] == "shop"
    stranger = connect(port, protocol=protocol, username="shop", password="wrong", **tls)
    expect(redis.AuthenticationError, "invalid username-password", stranger.ping)
    assert root.acl_deluser("shop") == 1


def sentinel():
    """An application that looks for a master through Redis Sentinel finds the leader, even after a failover."""
    options = {"decode_responses": True, "socket_timeout": 60}
    sentinels = redis.sentinel.Sentinel([("127.0.0.1", port) for port in PORTS], **options)
    master, replica = sentinels.master_for("mymaster"), sentinels.slave_for("mymaster")
    assert eventually(lambda: master.set("found", "once"))
    kill_leader()
    assert eventually(lambda: master.set("found", "twice")) and eventually(lambda: replica.get("found")) == "twice"


def loses_nothing(clients):
    """Kills the leader between writes. Every acknowledged value must be there afterwards."""
    keys = [f"kept:{number}" for number in range(300)]
    for start in range(0, 300, 20):
        if start == 100:
            kill_leader()
        client = clients[start // 20 % len(clients)]
        eventually(lambda: client.mset({key: key for key in keys[start : start + 20]}))
    for client in clients:
        assert eventually(lambda: client.mget(keys)) == keys


def kill_leader():
    for port in PORTS:
        info = connect(port).info("all")
        if info["raft_role"] == "leader":
            os.kill(info["process_id"], signal.SIGKILL)
            return
    raise AssertionError("no server leads")


for protocol in (2, 3):
    first, second, third = (connect(port, protocol=protocol) for port in PORTS)
    first.flushall()
    strings(first, second)
    databases(PORTS[2])
    pipelines(second, third)
    transactions(third, first)
    scripts(first, third)
    locks(second, first)
    users(PORTS[1], protocol)
loses_nothing([first, second, third])
sentinel()
print(f"redis-py {redis.__version__}: passed")
