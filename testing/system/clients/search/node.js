// Workloads for LangGraph.js and redis-om: node node.js PROXY_PORT MARKER. See workloads.py.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Annotation, START, StateGraph } = require("@langchain/langgraph");
const { RedisSaver } = require("@langchain/langgraph-checkpoint-redis");
const { RedisStore } = require("@langchain/langgraph-checkpoint-redis/store");
const { createClient } = require("redis");
const { Repository, Schema } = require("redis-om");

const [port, marker] = process.argv.slice(2);
// Use a different database from LangGraph for Python, whose indexes have the same names.
const url = `redis://127.0.0.1:${port}/1`;
const OWNERS = 3;
const owner = (number) => `user-${number % OWNERS}`;
const sameOwner = (number, count) => [...Array(count).keys()].filter((other) => owner(other) === owner(number));

async function langgraphSaver() {
  const saver = await RedisSaver.fromUrl(url);
  const state = Annotation.Root({ number: Annotation, seen: Annotation({ reducer: (a, b) => a.concat(b), default: () => [] }) });
  const builder = new StateGraph(state).addNode("note", ({ number }) => ({ seen: [number] }));
  const graph = builder.addEdge(START, "note").compile({ checkpointer: saver });
  const thread = (number) => ({ configurable: { thread_id: owner(number) } });
  return {
    add: (number) => graph.invoke({ number }, thread(number)),
    async check(number, count) {
      const numbers = sameOwner(number, count);
      assert.deepEqual((await graph.getState(thread(number))).values.seen, numbers);
      const inputs = [];
      for await (const checkpoint of saver.list(thread(number), { limit: 1000, filter: { source: "input" } })) {
        inputs.unshift(checkpoint.checkpoint.channel_values[START].number);
      }
      assert.deepEqual(inputs, numbers);
    },
  };
}

async function langgraphStore() {
  const store = await RedisStore.fromConnString(url);
  const namespace = (number) => [`user${number % OWNERS}`, "memories"];
  return {
    async add(number) {
      await store.put(namespace(number), `key-${number}`, { number: -1 });
      await store.put(namespace(number), `key-${number}`, { number });
    },
    async check(number, count) {
      assert.deepEqual((await store.get(namespace(number), `key-${number}`)).value, { number });
      assert.equal((await store.search(namespace(number), { limit: 1000 })).length, sameOwner(number, count).length);
    },
  };
}

async function redisOm() {
  const fields = { owners: { type: "string[]" }, number: { type: "number", sortable: true }, text: { type: "text" }, place: { type: "point" } };
  const notes = new Repository(new Schema("note", fields), await createClient({ url }).connect());
  await notes.createIndex();
  const place = (number) => ({ longitude: number % OWNERS, latitude: 50 });
  const where = (field) => notes.search().where(field);
  const numbers = async (search) => (await search.sortAscending("number").return.all()).map((note) => note.number);
  return {
    add: (number) => notes.save({ owners: ["admin", owner(number)], number, text: `walking topic${number}`, place: place(number) }),
    async check(number, count) {
      const nearby = where("place").inRadius((circle) => circle.origin(place(number)).radius(10).kilometers);
      assert.deepEqual(await numbers(nearby), sameOwner(number, count));
      assert.deepEqual(await numbers(where("owners").contains(owner(number))), sameOwner(number, count));
      assert.deepEqual(await numbers(where("text").matches(`topic${number}`)), [number]);
      assert.equal(await where("number").gte(number).return.count(), count - number);
    },
  };
}

async function work(workload, { add, check }) {
  let count = 1;
  for (; fs.existsSync(marker) || count < 2 * OWNERS; count++) {
    await add(count);
    await check(count, count + 1);
    await sleep(200);
  }
  const restarted = await workload();
  for (let number = 0; number < count; number++) await restarted.check(number, count);
  console.log(`${workload.name}: ${count} documents, none lost or repeated`);
}

async function main() {
  const workloads = [langgraphSaver, langgraphStore, redisOm];
  const started = await Promise.all(workloads.map((workload) => workload()));
  for (const { add } of started) await add(0);
  fs.writeFileSync(marker, "");
  await Promise.all(workloads.map((workload, index) => work(workload, started[index])));
  process.exit();
}

main();
