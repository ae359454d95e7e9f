// The BullMQ side of an application instance in test_undo_applications.py: node undo_bullmq.js PORT JOURNAL.
// Each line of stdin is a JSON array with an operation and its arguments, and gets one line of JSON in reply.

const { appendFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { Queue, Worker } = require("bullmq");

const [port, journal] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port) };
const DAY_MS = 86_400_000;
const queues = {};
const queue = (name) => (queues[name] ??= new Queue(name, { connection }));

async function add(name, jobs, delay) {
  const added = await queue(name).addBulk(jobs.map((job) => ({ name: job, opts: { delay } })));
  return added.map((job) => `bullmq ${name} ${job.id}`);
}

const operations = {
  enqueue: (name, jobs) => add(name, jobs, 0),
  schedule: (name, jobs) => add(name, jobs, 1),
  postpone: (name, jobs) => add(name, jobs, DAY_MS),
  promote: (name) => queue(name).promoteJobs(),
  backlog: (name) => queue(name).getJobCountByTypes("waiting", "active", "delayed"),
  async work(name) {
    const run = async (job) => appendFileSync(journal, `bullmq ${job.name}\n`);
    // With the default intervals, a short test would see hardly any polls and no check for stalled jobs.
    await new Worker(name, run, { connection, drainDelay: 0.5, stalledInterval: 500 }).waitUntilReady();
  },
};

async function main() {
  for await (const line of createInterface({ input: process.stdin })) {
    const [operation, ...args] = JSON.parse(line);
    console.log(JSON.stringify((await operations[operation](...args)) ?? null));
  }
}

main().catch((error) => { console.error(error); process.exit(1); });
