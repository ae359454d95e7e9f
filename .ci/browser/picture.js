// Takes the README's picture of the console: the leader was killed under load. The argument is the file.

const { background, kill, leader, logIn, open, port, run, sleep, start } = require("./support.js");

run({ viewport: { width: 1120, height: 640 } }, async page => {
  [1, 2, 3].forEach(id => start(id));
  const old = await leader();
  const others = [1, 2, 3].filter(id => id !== old);
  await open(page, others[0]);
  await logIn(page);
  const load = ["bench", "--servers", others.map(id => `127.0.0.1:${port(id)}`).join(), "--keys", "1000", "--seconds", "600"];
  background("reads", [...load, "--op", "get", "--rate", "12000"]);
  background("writes", [...load, "--rate", "4000"]);
  await sleep(48_000);
  kill(old);
  await sleep(18_000);
  await page.screenshot({ path: process.argv[2], fullPage: true });
});
