// Uses the console like an operator. The argument is a folder for pictures of all pages, or empty.

const assert = require("node:assert/strict");
const axe = require("axe-core");
const { background, call, consoleOf, eventually, kill, leader, logIn, open, port, run, start } = require("./support.js");

const pictures = process.argv[2];
const MARKUP = "<img src=x onerror=document.title=1>";
const ELEMENTS = 600;
const FILL = `
  for n = 1, ${ELEMENTS} do
    redis.call('RPUSH', 'shop:jobs', 'element-' .. n)
    redis.call('SADD', 'shop:tags', 'element-' .. n)
    redis.call('HSET', 'shop:prices', 'element-' .. n, n)
    redis.call('ZADD', 'shop:ranking', n / 4, 'element-' .. n)
    redis.call('XADD', 'shop:orders', n .. '-0', 'item', 'element-' .. n, 'state', 'paid')
    redis.call('APPEND', 'shop:notes', 'element-' .. n .. ' ')
    redis.call('SET', 'session:' .. n, 'x', 'EX', 7200)
  end
  redis.call('SET', 'shop:' .. ARGV[1], ARGV[1] .. '\\0\\255', 'EX', 86400)
  redis.call('XGROUP', 'CREATE', 'shop:orders', 'billing', '0')`;

run({ viewport: { width: 1280, height: 900 } }, async page => {
  const faults = [];
  page.on("pageerror", error => faults.push(error.message));
  // Refused and failed requests are part of the test. Other errors aren't, such as a breach of the content security policy.
  page.on("console", message => message.type() === "error" && !message.text().startsWith("Failed to load") && faults.push(message.text()));
  for (const step of [logsIn, showsImport, findsSlowDisk, pagesThroughKeys, isAccessible, refusesKey, showsNewServer, showsFailover]) {
    console.log(`${step.name} (after ${process.uptime().toFixed()} s)`);
    await step(page);
    assert.deepEqual(faults, []);
  }
});

const see = (page, text) => page.getByText(text).first().waitFor();
const press = (page, role, name) => page.getByRole(role, { name, exact: true }).press("Enter");
const settled = page => page.locator("[aria-busy=true]").first().waitFor({ state: "detached" });

async function search(page, prefix) {
  await press(page, "link", "Keys");
  await page.getByLabel("Prefix").fill(prefix);
  await page.keyboard.press("Enter");
  await settled(page);
}

async function logsIn(page) {
  const patient = ["--request-timeout", "1m", "--election-ticks", "40"];
  [1, 2].forEach(id => start(id, ...patient));
  start(3, ...patient, "--fault-fsync-delay-ms", "60");
  await open(page, 1);
  await logIn(page, "default", "wrong");
  await see(page, "Wrong name or password");
  await inspect(page, "login");
  await logIn(page);
  await see(page, "Healthy:");
}

async function showsImport(page) {
  call(1, "IMPORT", "BEGIN", 0, "first", "old:6379");
  await press(page, "link", "Cluster");
  await see(page, `pontoon backup pontoon.backup --servers 127.0.0.1:${port(1)}`);
  await press(page, "link", "Overview");
  await see(page, "Requests per second");
  await see(page, "An import of old:6379 is open");
  if (pictures) await inspect(page, "import");
  call(1, "IMPORT", "ABORT", 1);
}

async function findsSlowDisk(page) {
  background("load", ["bench", "--servers", `127.0.0.1:${port(1)}`, "--clients", "2", "--rate", "50", "--seconds", "600"]);
  await see(page, "Server 3 has a slow disk");
  await press(page, "link", "Slow");
  await page.getByRole("heading", { name: "Doctor" }).waitFor();
  await see(page, "Server 3 has a slow disk");
  // The load ends, so that the slow log keeps the next requests.
  kill("load");
  call(1, "EVAL", FILL, 0, MARKUP);
  call(2, "DEBUG", "SLEEP", "0.1");
  await see(page, "execution on server 2");
  await page.getByRole("group", { name: "Slowest requests" }).waitFor();
}

async function pagesThroughKeys(page) {
  call(1, "XREADGROUP", "GROUP", "billing", "ada", "COUNT", 3, "STREAMS", "shop:orders", ">");
  await search(page, "session:");
  for (const more = page.getByRole("button", { name: "More keys" }); await more.count(); await settled(page)) await more.press("Enter");
  await see(page, `${ELEMENTS} keys`);

  await search(page, "shop:");
  await press(page, "button", `shop:${MARKUP}`);
  await settled(page);
  assert.equal(await page.locator("pre").textContent(), `${MARKUP}\\x00\\xff`);
  assert.equal(await page.locator("main img").count(), 0);

  for (const key of ["notes", "jobs", "tags", "prices", "ranking", "orders"]) {
    await press(page, "button", `shop:${key}`);
    const next = page.getByRole("button", { name: "Next", disabled: false });
    let text = "";
    for (let pages = 1; ; pages++) {
      await settled(page);
      text += await page.getByLabel("Contents").innerText() + (key === "notes" ? "" : "\n");
      if (pages > 1 && !(await next.count())) break;
      await next.press("Enter");
    }
    const elements = text.match(/element-\d+/g);
    assert.deepEqual([elements.length, new Set(elements).size], [ELEMENTS, ELEMENTS], key);
  }
  await press(page, "button", "Previous");
  await see(page, "Page 5");
  await see(page, "billing / ada");
}

async function isAccessible(page) {
  const pages = { Keys: "billing / ada", Overview: "Requests per second", Slow: "Commands that take", Cluster: "key-bytes-max" };
  for (const [name, text] of Object.entries(pages)) {
    await press(page, "link", name);
    await see(page, text);
    await inspect(page, name.toLowerCase());
  }
}

/** Checks a page with axe, and checks that it fits a phone. */
async function inspect(page, name) {
  await page.evaluate(axe.source);
  // Each scheme and each width is checked once. Pictures show all four combinations.
  const looks = [["dark", 360], ...(pictures ? [["light", 360], ["dark", 1280]] : []), ["light", 1280]];
  for (const [colorScheme, width] of looks) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    await eventually(`${name} fits into ${width} px`, () => page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
    if (pictures) await page.screenshot({ path: `${pictures}/${name}-${colorScheme}-${width}.png`, fullPage: true });
    const { violations } = await page.evaluate(() => axe.run({ resultTypes: ["violations"] }));
    assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`), [], `${name}, ${colorScheme}, ${width} px`);
  }
}

async function refusesKey(page) {
  call(1, "ACL", "SETUSER", "ada", "on", ">lovelace", "+@all", "~shop:*");
  await press(page, "button", "Log out");
  await logIn(page, "ada", "lovelace");
  await press(page, "link", "Slow");
  await see(page, "Only a user who may read all keys");
  await search(page, "session:");
  await see(page, "no such key that you may read");
  await search(page, "shop:");
  call(1, "ACL", "SETUSER", "ada", "resetkeys");
  await press(page, "button", "shop:prices");
  await see(page, "You may not read this key");
  assert.equal(await page.getByText("element-").count(), 0);
}

async function showsNewServer(page) {
  start(4);
  await press(page, "link", "Cluster");
  await page.getByRole("link", { name: new URL(consoleOf(4)).host }).waitFor();
  await press(page, "link", "Overview");
  await see(page, "server 4 joins");
}

async function showsFailover(page) {
  const old = await leader();
  const own = old === 2 ? 1 : 2;
  await page.context().clearCookies();
  await open(page, own);
  await logIn(page);
  await page.locator(".role.leader").waitFor();
  await page.locator(".role", { hasText: "follower" }).first().waitFor();
  kill(old);
  await see(page, `Server ${old} doesn't answer`);
  await see(page, /Degraded: no answer/);
  await page.locator("line.mark").first().waitFor({ state: "attached" });
  if (pictures) await inspect(page, "failover");

  kill(own);
  await see(page, "These figures are");
  assert.equal(await page.getByRole("link", { name: "server 4" }).getAttribute("href"), consoleOf(4));
  assert.equal(await page.getByRole("link", { name: `server ${old}` }).count(), 0);
  assert.equal(await page.locator(".stale .servers tbody tr").count(), 4);
  if (pictures) await inspect(page, "stale");
}
