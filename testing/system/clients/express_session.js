// Logs in, and follows each redirect to another application server: node express_session.js PORT PORT USERS DELAY_MS
// Meanwhile, USERS others keep browsing. Each server has a single Redis connection for all of them.
// express-session sends a response's headers without waiting for its write, and a browser needs only the headers.

const assert = require("node:assert/strict");
const { fork } = require("node:child_process");
const { once } = require("node:events");
const http = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");
// The package is exported only to `import`, which ignores NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const express = require("express");
const session = require("express-session");
const { createClient } = require("redis");

const LOGINS = 300;
// Even Redis loses a login if the write waits for a CPU, and the read doesn't.
const LOST_SHARE_MAX = 0.02;

/** Starts an application server, and returns its HTTP port. */
async function serve(port) {
  const client = await createClient({ socket: { host: "127.0.0.1", port } }).connect();
  const app = express();
  app.use(session({ store: new RedisStore({ client }), secret: "test", resave: false, saveUninitialized: false }));
  app.get("/login", (request, response) => {
    request.session.user = "ann";
    response.redirect("/home");
  });
  app.get("/home", (request, response) => response.send(request.session.user ?? "nobody"));
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  return server.address().port;
}

/** Resolves as soon as the headers have arrived. */
async function get(port, path, headers) {
  const [response] = await once(http.get({ host: "127.0.0.1", port, path, headers }), "response");
  return response;
}

/** @returns {string} the session cookie that a response sets */
function cookieOf(/** @type {http.IncomingMessage} */ response) {
  return response.headers["set-cookie"][0].split(";")[0];
}

/**
 * Logs in, and then loads pages from all servers in turn, each of which reads and renews the session.
 * @param {number[]} servers
 * @returns {Promise<never>}
 */
async function browse(servers) {
  const redirect = await get(servers[0], "/login");
  await redirect.toArray();
  for (let page = 0; ; page++) {
    await (await get(servers[page % servers.length], "/home", { cookie: cookieOf(redirect) })).toArray();
    await sleep(Math.random() * 10);
  }
}

async function main([firstPort, secondPort, users, delayMs]) {
  // The first server shares the browser's event loop. In its own process, it could lose the CPU between sending the
  // headers and the write, and then even Redis would lose the login.
  const first = await serve(firstPort);
  const [second] = await once(fork(__filename, [secondPort]), "message");
  for (let user = 0; user < users; user++) browse([first, second]);
  let lost = 0;
  for (let login = 0; login < LOGINS; login++) {
    const redirect = await get(first, "/login");
    if (delayMs > 0) await sleep(delayMs);
    const home = await get(second, redirect.headers.location, { cookie: cookieOf(redirect) });
    const [user] = await Promise.all([home.toArray(), redirect.toArray()]);
    lost += user.join("") !== "ann";
  }
  console.log(`express-session: ${lost} of ${LOGINS} logins were lost`);
  assert.ok(lost <= LOST_SHARE_MAX * LOGINS);
}

const numbers = process.argv.slice(2).map(Number);
if (process.send) {
  process.on("disconnect", () => process.exit(0));
  serve(numbers[0]).then((port) => process.send(port));
} else {
  main(numbers).then(() => process.exit(0), (error) => { console.error(error); process.exit(1); });
}
