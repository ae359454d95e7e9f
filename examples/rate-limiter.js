// A rate limiter: at most 10 requests per second for each user.
// Needs `npm install ioredis`.

const Redis = require("ioredis");

const LIMIT = 10;

// The script is atomic. A user's counter expires one second after their first request.
const COUNT = `
  local count = redis.call('INCR', KEYS[1])
  if count == 1 then redis.call('PEXPIRE', KEYS[1], 1000) end
  return count`;

// The proxy that `pontoon up` starts.
const client = new Redis(7000);
client.defineCommand("countRequest", { numberOfKeys: 1, lua: COUNT });

async function isAllowed(user) {
  return (await client.countRequest(`requests:${user}`)) <= LIMIT;
}

const counts = { allowed: 0, refused: 0 };

// About 60 requests per second for the same user.
setInterval(async () => {
  if (await isAllowed("ann")) counts.allowed++;
  else counts.refused++;
}, 16);

setInterval(() => {
  console.log(`allowed ${counts.allowed}, refused ${counts.refused}`);
  counts.allowed = counts.refused = 0;
}, 1000);
