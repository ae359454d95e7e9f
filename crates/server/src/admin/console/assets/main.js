// The frame of the console: login, navigation, and the requests that keep the metrics fresh.

import { clusterPage, consoleLink } from "./cluster.js";
import { forgetKeys, keysPage } from "./keys.js";
import { overviewPage } from "./overview.js";
import { slowPage } from "./slow.js";
import { api, empty, h, notice, patch, span } from "./view.js";

const POLL_MS = 1_000;
const SESSION_POLLS = 5;
const HISTORY_MS = 900_000;
/** `source` is a request of the page, besides the overview. It's repeated after `polls` polls. */
const PAGES = {
  overview: { title: "Overview", draw: overviewPage, source: "cluster", polls: 5 },
  slow: { title: "Slow", draw: slowPage, source: "slow", polls: 3 },
  keys: { title: "Keys", draw: keysPage },
  cluster: { title: "Cluster", draw: clusterPage, source: "cluster", polls: 5 },
};

const [header, main] = ["header", "main"].map(tag => document.querySelector(tag));
/** The latest reply to each request, and its error if it has failed since. */
let state = { errors: {} };
let drawn;

const currentPage = () => Object.keys(PAGES).find(name => location.hash.split("?")[0] === `#${name}`) ?? "overview";
/** The cluster's name, unless it's the default one, which would only repeat the product's name. */
const clusterName = ({ cluster }) => cluster !== "pontoon" && cluster;

async function refresh(source) {
  const own = state;
  const last = source === "overview" && own.overview?.points.at(-1);
  try {
    const reply = await api(last ? `overview?after=${last.at_ms}` : source);
    own[source] = source === "overview" ? withEarlierPoints(reply, own.overview) : reply;
    delete own.errors[source];
  } catch (error) {
    own.errors[source] = error;
    if (error.status === 403) delete own[source];
  }
  draw();
}

function withEarlierPoints(overview, before) {
  const receivedAt = Date.now();
  const unixOffset = receivedAt - overview.now_ms;
  // If the start of the server's time has moved, the server has restarted, and its history is new.
  const continues = before && overview.now_ms >= before.now_ms && Math.abs(unixOffset - before.unixOffset) < 5_000;
  if (!continues) return { ...overview, points: before ? [] : overview.points, receivedAt, unixOffset };
  const firstMs = overview.points[0]?.at_ms ?? Infinity;
  const earlier = before.points.filter(({ at_ms }) => at_ms < firstMs && at_ms > overview.now_ms - HISTORY_MS);
  return { ...overview, points: [...earlier, ...overview.points], receivedAt, unixOffset: Math.min(unixOffset, before.unixOffset) };
}

async function update(polls) {
  if (state.isLoggingOut) return logOut();
  if (!state.session && !state.needsLogin) await refresh("session");
  // The session names the shard, which changes in a split.
  else if (state.session && polls % SESSION_POLLS === 0) refresh("session");
  if (!state.session) return;
  const { source, polls: interval } = PAGES[currentPage()];
  // Without a leader, the page's own request takes seconds, and the overview must not wait for it.
  if (source && polls % interval === 0) refresh(source);
  await refresh("overview");
}

function reset(fields) {
  state = { errors: {}, ...fields };
  forgetKeys();
  draw();
}

function startOver() {
  reset();
  update(0);
}

/** The cookie stays valid until the server has confirmed the logout, so the polls repeat this until then. */
async function logOut() {
  const own = state;
  await api("logout", {}).then(() => own === state && startOver(), error => (own.errors.logout = error));
  draw();
}

function draw() {
  const { session, overview, errors, needsLogin } = state;
  const name = session ? currentPage() : needsLogin ? "login" : "waiting";
  const isStale = Boolean(overview && errors.overview);
  document.title = session ? [PAGES[name].title, clusterName(session), "Pontoon"].filter(Boolean).join(" · ") : "Pontoon";
  patch(header, banner(name));
  if (drawn !== name) main.replaceChildren();
  let contents;
  if (needsLogin) contents = login();
  else if (state.isLoggingOut) contents = loggingOut(errors.logout);
  else if (!session) contents = waiting("Console", errors.session);
  else if (name === "overview" && !overview) contents = waiting("Overview", errors.overview);
  else contents = PAGES[name].draw(state, Math.max(240, main.clientWidth));
  patch(main, h("div", isStale && staleness()), h(isStale ? "div.page.stale" : "div.page", contents));
  if (drawn !== name && needsLogin) main.querySelector("[type=password]").focus();
  drawn = name;
}

const waiting = (title, error) => [h("h1", title), error ? notice("bad", error.message) : empty("Loading…")];

const loggingOut = error =>
  [h("h1", "Logging out"), error && notice("bad", `You're still logged in. ${error.message} Leave this page open, and it will keep trying.`)];

function banner(current) {
  const { session } = state;
  const link = ([name, { title }]) => h("a", { href: `#${name}`, "aria-current": name === current && "page" }, title);
  function onclick() {
    // The data must leave the screen even if the server doesn't answer.
    reset({ isLoggingOut: true });
    logOut();
  }
  return h("div.banner",
    h("span.brand", h("img", { src: "icon.svg", alt: "", width: 24, height: 24 }), h("b", "Pontoon"), session && h("span", clusterName(session))),
    session && h("nav", Object.entries(PAGES).map(link)),
    session && h("span.user", h("span", session.user, h("span.medium", ` on server ${session.server}`)), session.has_logged_in && h("button", { onclick }, "Log out")));
}

function staleness() {
  const { session, overview } = state;
  const others = overview.members.filter(member => member.id !== session.server);
  // If this server has heard nobody, it may have been the one that was cut off.
  const answering = others.filter(({ id }) => !overview.problems.some(({ cause, server }) => cause === "silent" && server === id));
  const links = (answering.length ? answering : others).map(member => consoleLink(member, `server ${member.id}`)).filter(Boolean);
  return h("div.outage", notice("warning", h("b", { role: "alert" }, `Server ${session.server} is not responding.`),
    ` These metrics are ${span((Date.now() - overview.receivedAt) / 1000)} old. `,
    links.length > 0 && ["Open the console of ", links.map((link, at) => [at > 0 && " or ", link]), "."]));
}

function login() {
  async function onsubmit(event) {
    event.preventDefault();
    const { user, password } = event.target.elements;
    try {
      await api("login", { user: user.value, password: password.value });
      startOver();
    } catch (error) {
      state.errors.login = error;
      state.attempts = (state.attempts ?? 0) + 1;
      password.select();
      draw();
    }
  }
  return h("form.login", { onsubmit },
    h("h1", "Log in"),
    h("p", "Log in as any cluster user. Your ACL permissions determine what you can see."),
    h("label", "User", h("input", { name: "user", value: "default", required: true, autocomplete: "username", autocapitalize: "off" })),
    h("label", "Password", h("input", { name: "password", type: "password", autocomplete: "current-password" })),
    h("button.primary", "Log in"),
    state.errors.login ? notice("bad", state.errors.login.message, state.attempts > 1 && ` (Attempt ${state.attempts})`)
      : state.endReason && notice("warning", state.endReason));
}

addEventListener("redraw", draw);
addEventListener("resize", draw);
addEventListener("loggedout", ({ detail }) => state.needsLogin || state.isLoggingOut || reset({ needsLogin: true, endReason: state.session && detail }));
addEventListener("viewerchange", () => state.session && startOver());
addEventListener("hashchange", () => {
  draw();
  update(0);
});

for (let polls = 0; ; polls++) {
  // A page that nobody sees costs the server nothing.
  if (!document.hidden) await update(polls);
  await new Promise(resume => setTimeout(resume, POLL_MS));
}
