// Adds and completes empty jobs: node bullmq.js PORT CONCURRENCY
//
// Reads a job count from each input line, and prints how many seconds those jobs took. The process
// is reused across turns, so that startup and JIT compilation don't distort short ones.

const readline = require("node:readline");
const { Queue, Worker } = require("bullmq");

const [port, concurrency] = process.argv.slice(2).map(Number);

const connection = { port, maxRetriesPerRequest: null };
const queue = new Queue("jobs", { connection });
const worker = new Worker("jobs", async () => {}, { connection, concurrency });
let started, unsent, unfinished;

async function produce() {
  while (unsent-- > 0) await queue.add("job", {}, { removeOnComplete: true });
}

function end(error) {
  if (unfinished) console.error(error ?? "the connection or stdin was closed");
  process.exit(unfinished ? 1 : 0);
}

worker.on("completed", () => {
  if (--unfinished === 0) console.log((performance.now() - started) / 1000);
});
for (const client of [queue, worker]) client.on("error", end).on("ioredis:close", end);

readline.createInterface(process.stdin).on("close", end).on("line", line => {
  started = performance.now();
  unsent = unfinished = Number(line);
  Array.from({ length: concurrency }, produce);
});
