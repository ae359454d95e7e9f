// Uses a cluster through ioredis, redlock and node-redis: node node.js CERTIFICATE PORT PORT PORT. Kills the leader.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");
const Redlock = require("redlock");
const { createClient } = require("redis");

const ca = readFileSync(process.argv[2]);
const ports = process.argv.slice(3).map(Number);
const TAKE = `
  local left = tonumber(redis.call('GET', KEYS[1]) or ARGV[1])
  if left < 1 then return redis.error_reply('EMPTY nothing is left') end
  redis.call('SET', KEYS[1], left - 1, 'PX', ARGV[2])
  return left - 1`;

/** Retries a call that may fail while there is no leader. */
async function eventually(attempt, seconds = 120) {
  const deadline = Date.now() + seconds * 1000;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(100);
    }
  }
}

async function withIoredis([a, b]) {
  await a.flushall();
  assert.equal(await a.set("text", "héllo", "EX", 600), "OK");
  assert.equal(await b.get("text"), "héllo");
  assert.deepEqual(await b.getBuffer("text"), Buffer.from("héllo"));

  const pipeline = a.pipeline();
  for (let number = 0; number < 1000; number++) pipeline.incr("count");
  const replies = await pipeline.incr("text").exec();
  assert.deepEqual(replies[999], [null, 1000]);
  assert.match(replies[1000][0].message, /not an integer/);

  assert.deepEqual(await a.multi().set("left", 10).decrby("left", 3).exec(), [[null, "OK"], [null, 7]]);
  await a.watch("left");
  await b.set("left", 100);
  assert.equal(await a.multi().set("left", 0).exec(), null);

  for (const client of [a, b]) client.defineCommand("take", { numberOfKeys: 1, lua: TAKE });
  assert.equal(await a.take("tokens", 2, 60_000), 1);
  assert.equal(await b.take("tokens", 2, 60_000), 0);
  await assert.rejects(b.take("tokens", 2, 60_000), /EMPTY nothing is left/);

  const keys = [];
  for await (const found of b.scanStream({ match: "t*", count: 1 })) keys.push(...found);
  assert.deepEqual(keys.sort(), ["text", "tokens"]);
}

/** A restricted user can work over TLS, and is denied everything outside its permissions. */
async function withFewRights([root]) {
  await root.acl("SETUSER", "shop", "on", ">sesame", "~cart:*", "+@all", "-@dangerous");
  const login = { username: "shop", password: "sesame", enableReadyCheck: false };
  const shop = new Redis({ port: ports[1], tls: { ca }, ...login });
  const items = Array.from({ length: 500 }, (_, number) => `${number} ${"x".repeat(1000)}`);
  assert.equal(await shop.rpush("cart:1", ...items), 500);
  assert.deepEqual(await shop.lrange("cart:1", 0, -1), items);
  await assert.rejects(shop.get("order:1"), /NOPERM .* key/);
  await assert.rejects(shop.flushall(), /NOPERM .* 'flushall'/);
  assert.equal(await root.acl("DELUSER", "shop"), 1);
  shop.disconnect();
}

async function withRedlock([a, b]) {
  const lock = await new Redlock([a]).lock("lock", 60_000);
  await assert.rejects(new Redlock([b], { retryCount: 0 }).lock("lock", 60_000), Redlock.LockError);
  await (await lock.extend(60_000)).unlock();
  await (await new Redlock([b]).lock("lock", 60_000)).unlock();
}

async function withNodeRedis([a, b]) {
  await a.flushAll();
  await a.set("text", "héllo", { expiration: { type: "EX", value: 600 } });
  assert.equal(await b.get("text"), "héllo");
  assert.deepEqual(await Promise.all([a.incr("count"), a.incr("count"), a.get("count")]), [1, 2, "2"]);
  assert.deepEqual(await a.multi().set("left", 10).decrBy("left", 3).exec(), ["OK", 7]);
  assert.equal(await b.eval(TAKE, { keys: ["tokens"], arguments: ["2", "60000"] }), 1);
  await assert.rejects(b.incr("text"), /not an integer/);
}

/** Kills the leader between writes. Every acknowledged value must be there afterwards. */
async function losesNothing(clients) {
  const keys = Array.from({ length: 300 }, (_, number) => `kept:${number}`);
  for (let start = 0; start < 300; start += 20) {
    if (start === 100) await killLeader(clients);
    const client = clients[(start / 20) % clients.length];
    await eventually(() => Promise.all(keys.slice(start, start + 20).map((key) => client.set(key, key))));
  }
  for (const client of clients) {
    assert.deepEqual(await eventually(() => Promise.all(keys.map((key) => client.get(key)))), keys);
  }
}

/** An application that looks for a master through Redis Sentinel finds the leader, even after a failover. */
async function withSentinel(clients) {
  const sentinels = ports.map((port) => ({ host: "127.0.0.1", port }));
  const master = new Redis({ sentinels, name: "mymaster" }).on("error", () => {});
  assert.equal(await eventually(() => master.set("found", "once")), "OK");
  await killLeader(clients);
  assert.equal(await eventually(() => master.set("found", "twice")), "OK");
  master.disconnect();
}

async function killLeader(clients) {
  for (const client of clients) {
    const info = await client.info();
    if (/raft_role:leader/.test(info)) return process.kill(Number(/process_id:(\d+)/.exec(info)[1]), "SIGKILL");
  }
  throw new Error("no server leads");
}

async function main() {
  const ioredis = ports.map((port) => new Redis(port).on("error", () => {}));
  await withIoredis(ioredis);
  await withFewRights(ioredis);
  await withRedlock(ioredis);
  await losesNothing(ioredis);
  await withSentinel(ioredis);
  ioredis.forEach((client) => client.disconnect());
  console.log("ioredis and redlock: passed");

  for (const RESP of [2, 3]) {
    const clients = ports.map((port) => createClient({ RESP, socket: { port } }).on("error", () => {}));
    await Promise.all(clients.map((client) => client.connect()));
    await withNodeRedis(clients);
    if (RESP === 3) await losesNothing(clients);
    clients.forEach((client) => client.destroy());
  }
  console.log("node-redis: passed");
}

main();
