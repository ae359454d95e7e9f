// Two socket.io servers whose Redis adapters use different Pontoon servers: node socket_io.js PORT PORT PORT.

const assert = require("node:assert/strict");
const { createServer } = require("node:http");
const { once } = require("node:events");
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

async function main(ports) {
  const [one, other] = await Promise.all([start(ports[0]), start(ports[1])]);
  const clients = [one, other, other].map(({ port }) => connect(`http://127.0.0.1:${port}`));
  await Promise.all(clients.map((client) => once(client, "connect")));
  const received = clients.map((client) => once(client, "news"));
  one.io.emit("news", "hello");
  assert.deepEqual(await Promise.all(received), [["hello"], ["hello"], ["hello"]]);
  // The adapter expects one reply per subscriber that PUBSUB NUMSUB reports.
  assert.equal((await one.io.fetchSockets()).length, 3);
  console.log("socket.io: a message reached the clients of all servers");
}

main(process.argv.slice(2).map(Number)).then(() => process.exit(0), (error) => { console.error(error); process.exit(1); });
