"""Compares the quoting and output of `pontoon cli` with `redis-cli`."""

import subprocess

import pytest

DATA = r"""
flushall
set text "x\x00\xff\n\r\"\\ é\a\b\t'\q\xzz"
get text
mset 'a \' \n b' "" un"quo ted" 1
mget 'a \' \n b' "unquo ted" missing

incr number
type number
lrange list 0 -1
rpush list 1 2 3 4 5 6 7 8 9 10
lrange list 0 -1
blpop missing 0.01
get list
hset hash a 1 b 2
hgetall hash
hgetall missing
sadd set a b
smembers set
smembers missing
zadd scores 1.5 a inf b 1e-7 c
zrange scores 0 -1 withscores
xadd stream 1-1 a b
xread streams stream 0
eval "return {1, {}, {2, {3, 'x'}}, false, {err = 'ERR x'}, {ok = 'fine'}}" 0
eval "return {{map = {a = {1, 2}}}, {map = {a = {map = {b = 1}}}}, {map = {a = {}}}, {map = {a = {{1, 2}}}}}" 0
eval "redis.setresp(3); return {true, false, {verbatim_string = {format = 'txt', string = 'a\\nb'}}}" 0
multi
incr list
lrange list 0 1
exec
unsubscribe a b
info modules
latency doctor
no such command
"""


@pytest.mark.tools("redis")
def test_cli_prints_what_redis_cli_prints(cluster):
    cluster.up()
    clients = [cluster.binary, "cli", "--timeout", "1m"], ["redis-cli", "-p", str(cluster.port)]
    for protocol in 2, 3:
        for flags in [], ["--no-raw"]:
            lines = f"hello {protocol}{DATA}".encode()
            outputs = [subprocess.run([*client, *flags], input=lines, capture_output=True).stdout for client in clients]
            # Pontoon leaves out the arguments of an unknown command, because one may be a password.
            outputs[1] = outputs[1].replace(b", with args beginning with: 'such' 'command' ", b"")
            # The reply to HELLO, which precedes the first OK, contains the client's id.
            ours, theirs = (output[output.index(b"\nOK\n") :].split(b"\n") for output in outputs)
            assert ours == theirs
