#!/usr/bin/env bash
# node-redis 6.4.0, default settings: if the connection breaks between a write and its reply, `createClient` rejects the
# call. `createSentinel` sends the write again and reports success, though there was no failover. So the same INCR
# counts twice once an application moves to Sentinel. Seen with Redis 7.0.15:
#
#   createClient: error, counter 1
#   createSentinel: reply 2, counter 2
#
# Needs npm, and redis-server on the PATH.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$PWD"' EXIT
npm install --silent --no-fund --no-audit --prefix . redis@6.4.0
read -r server relay sentinel < <(node -e '
  const listeners = [1, 2, 3].map(() => require("net").createServer().listen(0));
  console.log(listeners.map((listener) => listener.address().port).join(" "));
  process.exit()')

cat >main.js <<'END'
const net = require("node:net");
const { createClient, createSentinel } = require("redis");
const [server, relay, sentinel] = process.argv.slice(2).map(Number);
const host = "127.0.0.1";

// Passes everything on, but breaks the connection instead of passing the reply 1.
net.createServer((near) => {
  const far = net.connect(server, host).on("error", () => near.destroy());
  near.on("error", () => far.destroy()).pipe(far);
  far.on("data", (bytes) => (String(bytes) === ":1\r\n" && incrementing ? near.destroy() : near.write(bytes)));
}).listen(relay, host);
let incrementing = false;

const connect = (client) => client.on("error", () => {}).connect();

async function count(name, client, direct) {
  await connect(client);
  incrementing = true;
  const outcome = await client.incr(name).then((reply) => `reply ${reply}`, () => "error");
  incrementing = false;
  console.log(`${name}: ${outcome}, counter ${await direct.get(name)}`);
}

async function main() {
  const direct = await connect(createClient({ socket: { host, port: server } }));
  const watcher = await connect(createClient({ socket: { host, port: sentinel } }));
  await watcher.sendCommand(["SENTINEL", "MONITOR", "mymaster", host, String(relay), "1"]);
  await count("createClient", createClient({ socket: { host, port: relay } }), direct);
  await count("createSentinel", createSentinel({ name: "mymaster", sentinelRootNodes: [{ host, port: sentinel }] }), direct);
  process.exit();
}
main();
END
touch sentinel.conf
redis-server --bind 127.0.0.1 --port "$server" --save "" >/dev/null &
redis-server ./sentinel.conf --sentinel --bind 127.0.0.1 --port "$sentinel" >/dev/null &
timeout 60 node main.js "$server" "$relay" "$sentinel" | tee output
diff - output <<'END'
createClient: error, counter 1
createSentinel: reply 2, counter 2
END
