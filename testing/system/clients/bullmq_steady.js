// Adds the jobs job-0, job-1... to a BullMQ queue and works through them, until it's killed: node bullmq_steady.js PORT.

const { Queue, Worker } = require("bullmq");

const connection = { host: "127.0.0.1", port: Number(process.argv[2]) };

async function main() {
  const queue = new Queue("mail", { connection });
  // A job that disappears while it runs is an error.
  new Worker("mail", async () => "sent", { connection, concurrency: 5 }).on("error", () => {});
  for (let number = 0; ; number++) {
    await queue.add("welcome", { number }, { jobId: `job-${number}` });
    console.log(`added job-${number}.`);
  }
}

main().catch((error) => { console.error(error); process.exit(1); });
