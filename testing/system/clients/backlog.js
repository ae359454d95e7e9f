// The BullMQ cases of test_backlogs.py: node backlog.js bullmq-complete|bullmq-drain HOST PORT JOBS TIMEOUT_SECONDS fill|work.
// `work` prints how many seconds the library's call took.

const assert = require("node:assert");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const [name, host, port, jobs, timeout, phase] = process.argv.slice(2);
const [JOBS, BATCH, KEPT] = [Number(jobs), 500, 100];
const connection = { host, port: Number(port), commandTimeout: 1000 * timeout };
const fail = (error) => { console.error(error); process.exit(1); };
const client = new Redis(connection);
const queue = new Queue("mail", { connection }).on("error", fail);
const add = (options) => queue.add("remind", { text: "Your week in review." }, options);

async function timed(call) {
  const began = performance.now();
  await call();
  console.log((performance.now() - began) / 1000);
}

async function completeOneJob() {
  const worker = new Worker("mail", async () => "sent", { connection }).on("error", fail);
  await new Promise((resolve) => worker.on("completed", resolve).on("failed", (_, error) => fail(error)));
  await worker.close();
}

// Copies job 1, which is much cheaper than adding and running each job. `index` lists a batch of ids in the queue.
async function copyFirstJob(index) {
  for (let first = 2; first <= JOBS; first += BATCH) {
    const ids = Array.from({ length: Math.min(BATCH, JOBS + 1 - first) }, (_, offset) => first + offset);
    const copies = await client.pipeline(ids.map((id) => ["copy", queue.toKey(1), queue.toKey(id)])).exec();
    for (const result of copies) assert.deepEqual(result, [null, 1]);
    await index(ids);
  }
  await client.set(queue.toKey("id"), JOBS);
}

async function countJobKeys() {
  const found = new Set();
  for await (const keys of client.scanStream({ match: queue.toKey("[0-9]*"), count: 1000 })) keys.forEach((key) => found.add(key));
  return found.size;
}

const cases = {
  // The script that completes a job also deletes all old jobs beyond `removeOnComplete`.
  "bullmq-complete": {
    async fill() {
      await add();
      await completeOneJob();
      const began = Date.now() - JOBS;
      await copyFirstJob((ids) => client.zadd(queue.toKey("completed"), ids.flatMap((id) => [began + id, id])));
    },
    async work() {
      assert.equal(await queue.getCompletedCount(), JOBS);
      const job = await add({ removeOnComplete: { count: KEPT } });
      await timed(completeOneJob);
      assert.equal(await job.getState(), "completed");
      assert.equal((await queue.getJob(job.id)).attemptsStarted, 1);
      assert.deepEqual([await queue.getCompletedCount(), await countJobKeys()], [KEPT, KEPT]);
    },
  },
  // `drain` deletes all waiting jobs.
  "bullmq-drain": {
    async fill() {
      await add();
      await copyFirstJob((ids) => client.lpush(queue.toKey("wait"), ids));
    },
    async work() {
      assert.equal(await queue.getWaitingCount(), JOBS);
      await timed(() => queue.drain());
      assert.deepEqual([await queue.getWaitingCount(), await countJobKeys()], [0, 0]);
    },
  },
};

cases[name][phase]().then(() => Promise.all([queue.close(), client.quit()])).catch(fail);
