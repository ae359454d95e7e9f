// Many callers on one ioredis connection: node multiplexed.js PORT COMMAND SECONDS.
// Prints the calls for each quarter of the slots, by the second in which they began.

const Redis = require("ioredis");

const CALLERS = 100;
// A hash tag in each quarter of the slots.
const TAGS = ["b", "c", "d", "a"];

async function main([port, command, seconds]) {
  const redis = new Redis(Number(port));
  const requests = {
    get: (key) => redis.get(key),
    set: (key) => redis.set(key, "value"),
    multi: (key) => redis.multi().incr(`${key}:hits`).expire(`${key}:hits`, 60).exec(),
  };
  await Promise.all(TAGS.map(requests.set));
  console.log("ready");
  const start = performance.now();
  const counts = TAGS.map(() => Array.from({ length: seconds }, () => ({ calls: 0, errors: 0, longest: 0 })));
  const caller = async () => {
    for (let began; (began = performance.now() - start) < seconds * 1000; ) {
      const quarter = Math.floor(Math.random() * TAGS.length);
      const count = counts[quarter][Math.floor(began / 1000)];
      await requests[command](`{${TAGS[quarter]}}${count.calls++ % 1000}`).catch(() => count.errors++);
      count.longest = Math.max(count.longest, performance.now() - start - began);
    }
  };
  await Promise.all(Array.from({ length: CALLERS }, caller));
  console.log(JSON.stringify(counts));
  redis.disconnect();
}

main(process.argv.slice(2));
