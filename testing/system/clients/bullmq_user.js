// Runs a BullMQ job as a user with limited permissions: node bullmq_user.js PORT AUTHORITY USER PASSWORD PREFIX.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { Queue, QueueEvents, Worker } = require("bullmq");

const [port, authority, username, password, prefix] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port), username, password, tls: { ca: readFileSync(authority) } };
const options = { connection, prefix };

function fail(error) {
  console.error(error);
  process.exit(1);
}

async function main() {
  const [queue, events] = [new Queue("orders", options), new QueueEvents("orders", options)];
  const worker = new Worker("orders", async (job) => 2 * job.data.count, options);
  for (const emitter of [queue, events, worker]) emitter.on("error", fail);
  await events.waitUntilReady();
  const job = await queue.add("double", { count: 21 });
  assert.equal(await job.waitUntilFinished(events), 42);
}

main().then(() => process.exit(0), fail);
