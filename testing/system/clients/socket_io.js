// Runs a socket.io server with a Redis adapter for each port: node socket_io.js PORT...
// With $PONTOON_CI_UNTIL, it then keeps calling `fetchSockets` until that file exists.

const assert = require("node:assert/strict");
const { existsSync } = require("node:fs");
const { createServer } = require("node:http");
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");

async function start(port) {
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const [publisher, subscriber] = [new Redis(port), new Redis(port)];
  const io = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  // The adapter doesn't wait for its subscriptions. This reply follows their confirmations.
  await subscriber.ping();
  return { io, port: http.address().port };
}

/** Starts ten calls per second, and prints each one's outcome. */
async function keepFetching(io, sockets, until) {
  const calls = [];
  while (!existsSync(until)) {
    const outcome = io.fetchSockets().then((found) => (found.length === sockets ? "answered" : `found ${found.length} sockets`), String);
    calls.push(outcome.then((text) => console.log(`fetchSockets: ${text}`)));
    await sleep(100);
  }
  await Promise.all(calls);
}

async function main(ports) {
  const servers = await Promise.all(ports.map(start));
  const clients = servers.map(({ port }) => connect(`http://127.0.0.1:${port}`));
  await Promise.all(clients.map((client) => once(client, "connect")));
  const received = clients.map((client) => once(client, "news"));
  const { io } = servers.at(-1);
  io.emit("news", "hello");
  assert.deepEqual(await Promise.all(received), clients.map(() => ["hello"]));
  // The adapter expects one reply per subscriber that PUBSUB NUMSUB reports.
  assert.equal((await io.fetchSockets()).length, clients.length);
  console.log("socket.io: a message reached the clients of all servers");
  if (process.env.PONTOON_CI_UNTIL) await keepFetching(io, clients.length, process.env.PONTOON_CI_UNTIL);
}

main(process.argv.slice(2).map(Number)).then(() => process.exit(0), (error) => { console.error(error); process.exit(1); });
