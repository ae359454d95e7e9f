// Adds jobs to a BullMQ queue and works through them, while its data moves to another server: node bullmq_move.js PORT.
// The file `address` holds the address that the name `db` resolves to. The file `moved` appears after the move.

const assert = require("node:assert/strict");
const dns = require("node:dns");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const JOBS_BEFORE = 100;
const JOBS_AFTER = 100;
/** Jobs that wait in Redis and run in Pontoon. */
const PARKED = 50;

const lookup = dns.lookup;
dns.lookup = (name, ...rest) => lookup(name === "db" ? fs.readFileSync("address", "utf8").trim() : name, ...rest);
const connection = { host: "db", port: Number(process.argv[2]) };

async function main() {
  const queue = new Queue("jobs", { connection });
  const finished = new Map();
  const work = async (job) => {
    await sleep(30);
    if (job.data.fails && job.attemptsMade === 0) throw new Error("try again");
    finished.set(job.name, (finished.get(job.name) ?? 0) + 1);
  };
  // On a busy machine, the move may outlast the default lock. BullMQ would then repeat a job.
  const workers = [1, 2].map(() => new Worker("jobs", work, { connection, concurrency: 10, lockDuration: 600_000 }));
  for (const emitter of [queue, ...workers]) emitter.on("error", (error) => console.log(`error: ${error.message}`));
  const names = [];
  const add = (data, options) => queue.add(names[names.push(`job-${names.length}`) - 1], data, options);
  const parked = await Promise.all(Array.from({ length: PARKED }, () => add({}, { delay: 3_600_000 })));

  const kinds = [{}, { delay: 500 }, { priority: 2 }, { fails: true, backoff: 50 }];
  let longestMs = 0;
  for (let [job, after] = [0, 0]; after < JOBS_AFTER; job++) {
    const { fails, ...options } = kinds[job % kinds.length];
    const started = performance.now();
    await add({ fails }, { attempts: 2, ...options });
    longestMs = Math.max(longestMs, performance.now() - started);
    if (job === JOBS_BEFORE) console.log("running");
    if (fs.existsSync("moved")) after++;
    await sleep(25);
  }
  await Promise.all(parked.map((job) => job.promote()));
  for (let waits = 0; waits < 1200 && (await queue.getCompletedCount()) < names.length; waits++) await sleep(100);

  assert.match(await (await queue.client).info("raft"), /raft_role/, "the application uses Pontoon");
  assert.deepEqual(names.filter((name) => !finished.has(name)), [], "each job runs");
  assert.deepEqual([...finished].filter(([, times]) => times > 1), [], "no job runs twice");
  assert.equal(await queue.getCompletedCount(), names.length, "Pontoon has each job as completed");
  console.log(`BullMQ: each of ${names.length} jobs ran once. Writes paused for ${(longestMs / 1000).toFixed(1)} s`);
}

main().then(() => process.exit(0), (error) => { console.error(error); process.exit(1); });
