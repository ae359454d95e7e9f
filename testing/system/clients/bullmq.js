// Works through a BullMQ queue while servers die: node bullmq.js PORT WORKER_PORT...
// Every job succeeds once: plain, delayed, prioritized and failing ones. A repeatable job keeps running.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [connection, ...workerConnections] = process.argv.slice(2).map((port) => ({ port: Number(port) }));
const JOBS = 3000;
const IDLE_SECONDS_MAX = 60;

/** Waits until `count()` reaches a number, as long as it keeps growing. */
async function reach(wanted, count) {
  for (let [last, idle] = [count(), 0]; last < wanted && idle < IDLE_SECONDS_MAX; idle += 0.1) {
    await sleep(100);
    if (count() > last) [last, idle] = [count(), 0];
  }
}

/** Jobs that wait for a worker run in the order of their priorities. */
async function checkPriorities() {
  const queue = new Queue("ordered", { connection });
  for (const priority of [3, 1, 2]) await queue.add(`priority ${priority}`, {}, { priority });
  const names = [];
  const worker = new Worker("ordered", async (job) => names.push(job.name), { connection: workerConnections[0] });
  while (names.length < 3) await sleep(10);
  assert.deepEqual(names, ["priority 1", "priority 2", "priority 3"]);
  await Promise.all([worker.close(), queue.close()]);
}

async function main() {
  await checkPriorities();
  const queue = new Queue("jobs", { connection });
  const finished = new Map();
  const early = [];
  let ticks = 0;
  const work = async (job) => {
    if (job.name === "tick") return void ticks++;
    if (Date.now() < job.timestamp + (job.opts.delay ?? 0)) early.push(job.name);
    if (job.data.fails && job.attemptsMade < 2) throw new Error("try again");
    finished.set(job.name, (finished.get(job.name) ?? 0) + 1);
  };
  const workers = workerConnections.map((connection) => new Worker("jobs", work, { connection, concurrency: 20 }));
  const errors = [];
  for (const emitter of [queue, ...workers]) emitter.on("error", (error) => errors.push(error));
  await queue.upsertJobScheduler("ticks", { every: 200 }, { name: "tick" });
  const kinds = [{}, { delay: 500 }, { priority: 2 }, { fails: true, backoff: 50 }];
  for (let first = 0; first < JOBS; first += 50) {
    const batch = Array.from({ length: 50 }, (_, at) => {
      const { fails, ...options } = kinds[(first + at) % kinds.length];
      return queue.add(`job-${first + at}`, { fails }, { attempts: 3, ...options });
    });
    await Promise.all(batch);
    await sleep(150);
  }
  await reach(JOBS, () => finished.size);
  const lost = Array.from({ length: JOBS }, (_, job) => `job-${job}`).filter((name) => !finished.has(name));
  assert.deepEqual(lost, [], "each job runs");
  assert.deepEqual(early, [], "no job runs before its delay");
  const before = ticks;
  await reach(before + 3, () => ticks);
  assert(ticks >= before + 3, "the repeated job goes on");
  assert.deepEqual([...finished].filter(([, times]) => times > 1), [], "no job runs twice");
  assert.deepEqual(errors, []);
  console.log(`BullMQ: each of ${JOBS} jobs ran once`);
}

main().then(() => process.exit(0), (error) => { console.error(error); process.exit(1); });
