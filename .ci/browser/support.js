// Servers and a browser for the scripts of this folder. `.ci/console` sets their environment.

const { execFileSync, spawn } = require("node:child_process");
const fs = require("node:fs");
const os = require("node:os");
const { setTimeout: sleep } = require("node:timers/promises");
const { chromium } = require("playwright-core");

const { CHROMIUM, PONTOON_CI_BINARY, PONTOON_CI_PORT } = process.env;
const PASSWORD = "sesame";
/** Limit for each wait. The machine may be very busy. */
const PATIENCE_MS = 120_000;

const folder = fs.mkdtempSync(`${os.tmpdir()}/pontoon-console-`);
const children = new Map();
process.on("exit", () => {
  children.forEach(child => child.kill("SIGKILL"));
  fs.rmSync(folder, { recursive: true, force: true, maxRetries: 10 });
});
process.on("SIGTERM", () => process.exit(1));

const port = id => +PONTOON_CI_PORT + id;
const peer = id => `127.0.0.1:${port(id) + 1000}`;
const consoleOf = id => `http://127.0.0.1:${port(id) + 2000}/`;
const env = { ...process.env, PONTOON_PASSWORD: PASSWORD, REDISCLI_AUTH: PASSWORD };

function background(name, args, more = {}) {
  const log = fs.openSync(`${folder}/${name}.log`, "a");
  children.set(name, spawn(PONTOON_CI_BINARY, args, { env: { ...env, ...more }, stdio: ["pipe", log, log] }));
}

/** Starts a server. The first three found the cluster, and later ones join it. */
function start(id, ...flags) {
  const founders = [1, 2, 3];
  const entrance = founders.includes(id)
    ? ["--id", id, "--cluster-name", "orders", "--cluster", founders.map(id => `${id}=${peer(id)}`).join()]
    : ["--join", founders.map(peer).join()];
  const ports = ["--listen", `127.0.0.1:${port(id)}`, "--peer-listen", peer(id), "--admin-listen", new URL(consoleOf(id)).host];
  const args = ["serve", "--stop-on-stdin-eof", "--data", `${folder}/${id}`, ...ports, ...entrance, ...flags];
  background(id, args, { PONTOON_SECRET: "0123456789abcdef" });
}

const kill = id => children.get(id).kill("SIGKILL");

/** Returns the output of redis-cli. An error reply throws. */
const call = (id, ...words) => execFileSync("redis-cli", ["-e", "-p", port(id), ...words], { env, stdio: "pipe" }).toString();

async function eventually(description, attempt) {
  for (const deadline = Date.now() + PATIENCE_MS; Date.now() < deadline; await sleep(200)) {
    const result = await attempt();
    if (result) return result;
  }
  throw new Error(`never happened: ${description}`);
}

const leader = () => eventually("a leader", () => {
  try {
    return +call(1, "INFO", "raft").match(/raft_leader:(\d+)/)?.[1];
  } catch {
    return null; // The server is starting.
  }
});

async function logIn(page, user = "default", password = PASSWORD) {
  await page.getByLabel("User", { exact: true }).fill(user);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

/** Opens the console of a server, once that is ready. */
async function open(page, id) {
  await eventually(`server ${id} is ready`, () => fetch(`${consoleOf(id)}readyz`).then(response => response.ok, () => false));
  await page.goto(consoleOf(id));
}

/** Runs a script with a page. After a failure, prints the page and the servers' logs. */
async function run(options, script) {
  const browser = await chromium.launch({ executablePath: CHROMIUM, args: ["--disable-gpu"] });
  const page = await browser.newPage(options);
  page.setDefaultTimeout(PATIENCE_MS);
  try {
    await script(page);
  } catch (error) {
    for (const name of children.keys()) console.error(`--- ${name}\n${fs.readFileSync(`${folder}/${name}.log`, "utf8").slice(-2000)}`);
    console.error((await page.locator("body").innerText()).slice(0, 3000), error);
    process.exitCode = 1;
  }
  await browser.close();
  process.exit();
}

module.exports = { background, call, consoleOf, eventually, kill, leader, logIn, open, port, run, sleep, start };
