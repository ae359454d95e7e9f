// Logs in, and follows each redirect to another application server: node express_session.js PORT PORT
// express-session sends a response's headers without waiting for its write, and a browser needs only the headers.

const assert = require("node:assert/strict");
const { fork } = require("node:child_process");
const { once } = require("node:events");
const http = require("node:http");
// The package is exported only to `import`, which ignores NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const express = require("express");
const session = require("express-session");
const { createClient } = require("redis");

const LOGINS = 100;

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

async function main(ports) {
  // The first server shares the browser's event loop. In its own process, it could lose the CPU between sending the
  // headers and the write, and then even Redis would lose the login.
  const first = await serve(ports[0]);
  const [second] = await once(fork(__filename, [ports[1]]), "message");
  let lost = 0;
  for (let login = 0; login < LOGINS; login++) {
    const redirect = await get(first, "/login");
    const cookie = redirect.headers["set-cookie"][0].split(";")[0];
    const home = await get(second, redirect.headers.location, { cookie });
    const [user] = await Promise.all([home.toArray(), redirect.toArray()]);
    lost += user.join("") !== "ann";
  }
  console.log(`express-session: ${lost} of ${LOGINS} logins were lost`);
  assert.equal(lost, 0);
}

const ports = process.argv.slice(2).map(Number);
if (process.send) {
  process.on("disconnect", () => process.exit(0));
  serve(ports[0]).then((port) => process.send(port));
} else {
  main(ports).then(() => process.exit(0), (error) => { console.error(error); process.exit(1); });
}
