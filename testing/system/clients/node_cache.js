// Uses the client-side cache of node-redis: node node_cache.js PROXY_PORT PORT PORT PORT.
//
// One client uses the proxy, and one connects to the proxy's server. That server is killed, and no cache stays stale.

const { setTimeout: sleep } = require("node:timers/promises");
const { createClient } = require("redis");

const [proxy, ...ports] = process.argv.slice(2).map(Number);
const KEY = "cached:node";

const connect = (port, options) => createClient({ RESP: 3, socket: { port }, ...options }).on("error", () => {}).connect();

/** Waits for a condition. Its calls may fail while a server is down. */
async function until(what, condition) {
  let cause;
  for (const deadline = Date.now() + 120_000; Date.now() < deadline; await sleep(50)) {
    if (await condition().catch((error) => void (cause = error))) return;
  }
  throw new Error(`never: ${what}`, { cause });
}

async function isHit(client, value) {
  const hits = () => client.clientSideCache.stats().hitCount;
  const before = hits();
  return (await client.get(KEY)) === value && hits() > before;
}

async function main() {
  const plain = await Promise.all([...ports, proxy].map((port) => connect(port)));
  for (const client of plain) await until("all servers serve", () => client.set(KEY, "none"));
  const info = await plain.at(-1).info("server");
  const [port, pid] = ["tcp_port", "process_id"].map((name) => Number(new RegExp(`${name}:(\\d+)`).exec(info)[1]));
  const writer = plain[ports.findIndex((other) => other !== port)];
  const options = { clientSideCache: { ttl: 0 } };
  const clients = { proxied: await connect(proxy, options), direct: await connect(port, options) };

  async function change(value) {
    await until("a write succeeds", () => writer.set(KEY, value));
    for (const [name, client] of Object.entries(clients)) {
      await until(`the ${name} client caches ${value}`, () => isHit(client, value));
    }
  }
  await change("first");
  await change("second");
  process.kill(pid, "SIGKILL");
  await change("after the kill");
  await change("last");
  [...plain, ...Object.values(clients)].forEach((client) => client.destroy());
  console.log("the cache of node-redis: passed");
}

main();
