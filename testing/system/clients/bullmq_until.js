// Adds and runs BullMQ jobs until the file $PONTOON_CI_UNTIL exists: node bullmq_until.js PORT.
// Each job must run once and remain stored, and no call may fail.

const assert = require("node:assert/strict");
const { existsSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const connection = { port: Number(process.argv[2]) };

async function main() {
  const [added, ran] = [[], []];
  const queue = new Queue("jobs", { connection }).on("error", fail);
  new Worker("jobs", async (job) => ran.push(job.id), { connection, concurrency: 5 }).on("error", fail);
  while (!existsSync(process.env.PONTOON_CI_UNTIL)) {
    added.push((await queue.add("job", {}, { delay: (added.length % 2) * 500 })).id);
    await sleep(50);
  }
  while (await queue.getJobCountByTypes("waiting", "delayed", "active")) await sleep(100);
  assert.deepEqual(ran.sort(), added.sort());
  assert.deepEqual((await queue.getCompleted()).map((job) => job.id).sort(), added);
  console.log(`BullMQ: each of ${added.length} jobs ran once`);
}

function fail(error) {
  console.error(error);
  process.exit(1);
}

main().then(() => process.exit(0), fail);
