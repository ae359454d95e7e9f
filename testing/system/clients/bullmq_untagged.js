// Works through a BullMQ queue without a {tag}, until the file $PONTOON_CI_UNTIL exists: node bullmq_untagged.js PROXY_PORT.

const assert = require("node:assert");
const { existsSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const connection = { host: "127.0.0.1", port: Number(process.argv[2]), db: 5 };
const fail = (error) => { console.error(error); process.exit(1); };

async function main() {
  const [added, finished] = [[], []];
  const queue = new Queue("mail", { connection }).on("error", fail);
  const worker = new Worker("mail", async (job) => finished.push(job.data.number), { connection }).on("error", fail);
  while (!existsSync(process.env.PONTOON_CI_UNTIL)) {
    await queue.add("welcome", { number: added.length });
    added.push(added.length);
    await sleep(1000 * process.env.PONTOON_CI_PAUSE);
  }
  while (await queue.getJobCountByTypes("waiting", "active")) await sleep(200);
  await Promise.all([worker.close(), queue.close()]);
  assert.deepEqual(finished, added);
  console.log(`BullMQ: each of ${added.length} jobs ran once`);
}

main().catch(fail);
