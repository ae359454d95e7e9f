// Fills or drains a BullMQ queue: node bullmq_full.js PORT add|drain JOBS.
// Draining expects that there is no room for new jobs. Each job must still complete after one run.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [port, action, jobs] = [Number(process.argv[2]), process.argv[3], Number(process.argv[4])];
const connection = { port };
const queue = new Queue("full", { connection });
const NO_ROOM = /^(OOM|DISKFULLSCRIPT) /;
const LOCK_MS = 5000;

async function add() {
  const kinds = [{}, { delay: 1 }, { priority: 2 }, { fails: true }, { fails: true, backoff: 10 }, { bytes: 20000 }];
  const job = (_, number) => {
    const { fails, bytes = 100, ...options } = kinds[number % kinds.length];
    return { name: "job", data: { number, fails, text: "x".repeat(bytes) }, opts: { attempts: 2, ...options } };
  };
  await queue.addBulk(Array.from({ length: jobs }, job));
}

async function drain() {
  await assert.rejects(queue.add("late", {}), { message: NO_ROOM });
  let runs = 0;
  const work = async ({ data, attemptsMade }) => {
    if (data.fails && attemptsMade === 0) throw new Error("try again");
    // This job only completes if its lock is renewed.
    if (data.number === 0) await sleep(LOCK_MS + 500);
    runs++;
  };
  const worker = new Worker("full", work, { connection, concurrency: 5, lockDuration: LOCK_MS, lockRenewTime: LOCK_MS / 5 });
  // The check for stalled jobs takes no job, so it's refused.
  worker.on("error", (error) => NO_ROOM.test(error.message) || fail(error));
  while ((await queue.getCompletedCount()) < jobs) await sleep(200);
  assert.equal(runs, jobs);
}

function fail(error) {
  console.error(error);
  process.exit(1);
}

({ add, drain })[action]().then(() => process.exit(0), fail);
