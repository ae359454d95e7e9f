// A client for test_failover.py, where `Application` documents its arguments, input and output.

const { once } = require("node:events");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

const [name, mode] = process.argv.slice(2);
const nodes = JSON.parse(process.argv[4]).map(([host, port]) => ({ host, port }));
const LISTS = Number(process.argv[5]);
const WRITERS = 4;
const [CHANNEL, SUBSCRIBER] = ["news", -1];
const ERROR_PAUSE_MS = 100;
// Seconds between each writer's calls, or `null` to exit.
let pace;

const report = (kind, worker, text) => console.log(JSON.stringify([kind, worker, Date.now() / 1000, text]));
// These events are about connections. Only a call that fails counts as an error.
const logErrors = (emitter) => emitter.on("error", (error) => console.error(String(error)));

const ioredisOptions = () => (mode === "sentinel" ? { sentinels: nodes, name: "mymaster" } : nodes[0]);

function ioredis() {
  const Redis = require("ioredis");
  return logErrors(mode === "cluster" ? new Redis.Cluster(nodes) : new Redis(ioredisOptions()));
}

const key = (id) => (LISTS > 1 ? `${name}:${id.split("-")[1] % LISTS}` : name);
const onMessage = (text) => report("message", SUBSCRIBER, text);

/** Each function connects, and returns one function that writes an id and one that publishes a message. */
const clients = {
  async ioredis() {
    const client = ioredis();
    if (LISTS === 1) return { store: (id) => client.lpush(name, id) };
    await ioredis().on("message", (_, text) => onMessage(text)).subscribe(CHANNEL);
    report("subscribed", SUBSCRIBER, "");
    return { store: (id) => client.lpush(key(id), id), publish: (text) => client.publish(CHANNEL, text) };
  },

  async "node-redis"() {
    const { createClient, createCluster, createSentinel } = require("redis");
    const create = {
      plain: () => createClient({ socket: nodes[0] }),
      sentinel: () => createSentinel({ name: "mymaster", sentinelRootNodes: nodes }),
      cluster: () => createCluster({ rootNodes: nodes.map((socket) => ({ socket })) }),
    };
    const client = logErrors(create[mode]());
    await client.connect();
    if (LISTS === 1) return { store: (id) => client.lPush(name, id) };
    const subscriber = logErrors(create[mode]());
    await subscriber.connect();
    await subscriber.subscribe(CHANNEL, onMessage);
    report("subscribed", SUBSCRIBER, "");
    return { store: (id) => client.lPush(key(id), id), publish: (text) => client.publish(CHANNEL, text) };
  },

  BullMQ() {
    const { Queue, Worker } = require("bullmq");
    const options = () => ({ connection: mode === "cluster" ? ioredis() : ioredisOptions() });
    const work = async (job) => report("received", WRITERS, job.name);
    logErrors(new Worker("{jobs}", work, { ...options(), concurrency: 8 }));
    const queue = logErrors(new Queue("{jobs}", options()));
    return { store: (id) => queue.add(id, {}) };
  },
};

async function write(worker, { store, publish }) {
  for (let number = 0; pace !== null; number++) {
    const id = `${worker}-${number}`;
    try {
      await store(id);
      report("acknowledged", worker, id);
      await publish?.(`${name} ${id}`);
      if (pace) await sleep(pace * 1000);
    } catch (error) {
      report("error", worker, String(error));
      await sleep(ERROR_PAUSE_MS);
    }
  }
}

async function main() {
  const input = createInterface({ input: process.stdin });
  input.on("line", (line) => (pace = Number(line))).on("close", () => (pace = null));
  await once(input, "line");
  const client = await clients[name]();
  await Promise.all(Array.from({ length: WRITERS }, (_, worker) => write(worker, client)));
  process.stdout.write("", () => process.exit(0));
}

main();
