// Tests an application while the leader is killed. The `pontoon` binary must be in the PATH.
//
//     npm install ioredis
//     node --test examples/failover.test.js

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { createInterface } = require("node:readline");
const { test } = require("node:test");
const Redis = require("ioredis");

// Starts three servers and a proxy on free ports. They stop when the test or this process ends.
async function startCluster(context) {
  const up = spawn("pontoon", ["up", "--temporary", "--json"], { stdio: ["pipe", "pipe", "inherit"] });
  context.after(() => up.stdin.end());
  for await (const line of createInterface(up.stdout)) return JSON.parse(line);
  throw new Error("the cluster didn't start");
}

test("each order counts once", async (context) => {
  const cluster = await startCluster(context);
  const store = new Redis(cluster.url);
  context.after(() => store.disconnect());

  const customer = async () => {
    for (let order = 0; order < 50; order++) {
      if ((await store.incr("orders")) === 100) {
        process.kill(cluster.servers.find((server) => server.leads).pid, "SIGKILL");
      }
    }
  };
  await Promise.all(Array.from({ length: 8 }, customer));

  assert.equal(await store.get("orders"), "400");
});
