// Adds and finishes empty jobs for queues.py, and prints the seconds that it took: node bullmq.js PORT JOBS

const { Queue, Worker } = require("bullmq");

const [port, jobs] = process.argv.slice(2).map(Number);
const CONCURRENCY = 50;

const connection = { port, maxRetriesPerRequest: null };
const queue = new Queue("jobs", { connection });
const started = performance.now();
let [added, finished] = [0, 0];

new Worker("jobs", async () => {}, { connection, concurrency: CONCURRENCY }).on("completed", () => {
  if (++finished < jobs) return;
  console.log((performance.now() - started) / 1000);
  process.exit(0);
});

async function produce() {
  while (added++ < jobs) await queue.add("job", {}, { removeOnComplete: true });
}
Array.from({ length: CONCURRENCY }, produce);
