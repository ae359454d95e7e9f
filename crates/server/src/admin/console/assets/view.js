// Shared DOM, formatting and API helpers. Cluster data is only ever inserted as text nodes.

const SVG_TAGS = new Set(["svg", "g", "path", "rect", "line", "circle", "text"]);
const HANDLERS = ["onclick", "onsubmit", "onchange", "onkeydown", "onpointermove", "onpointerleave", "onblur"];

/** Creates an element: h("td.number.wide", { title }, ...children). Children that are false or null are left out. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  if (classes.length) element.classList.add(...classes.filter(Boolean));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...present(children));
  return element;
}

const present = children => children.flat(Infinity).filter(child => child !== false && child != null);

const keyOf = node => node?.dataset?.key;

/**
 * Gives an element these children. Reuses its nodes, so that focus, selection and typed text survive.
 * A node with a `data-key` is reused only for that key, so that a focused control never changes its meaning.
 */
export function patch(parent, ...children) {
  const wanted = present(children);
  const keys = new Set(wanted.map(keyOf));
  for (const old of [...parent.children]) if (keyOf(old) !== undefined && !keys.has(keyOf(old))) old.remove();
  wanted.forEach((node, at) => {
    if (keyOf(node) !== undefined && keyOf(node) !== keyOf(parent.childNodes[at])) {
      const moved = [...parent.childNodes].slice(at).find(old => keyOf(old) === keyOf(node));
      const focused = moved?.contains(document.activeElement) && document.activeElement;
      parent.insertBefore(moved ?? node, parent.childNodes[at] ?? null);
      if (focused) focused.focus({ preventScroll: true });
      if (!moved) return;
    }
    const old = parent.childNodes[at];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName || keyOf(old) !== keyOf(node)) old.replaceWith(node);
    else if (old.nodeType === Node.TEXT_NODE) old.data !== node.data && (old.data = node.data);
    else {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      for (const name of HANDLERS) old[name] = node[name];
      patch(old, [...node.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

/** Asks the page to draw itself again. */
export const redraw = () => dispatchEvent(new Event("redraw"));

/** The server's fingerprint of the user and the permissions with which the page has got its data. */
let viewer;

/** Returns the server's JSON. An error has the HTTP status, which is 0 if the server doesn't answer. */
export async function api(path, body) {
  const post = body && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  let response, json;
  try {
    response = await fetch(`api/${path}`, { ...post, signal: AbortSignal.timeout(body ? 10_000 : 4_000) });
    json = await response.json();
  } catch {
    throw Object.assign(new Error("This server is not responding."), { status: 0 });
  }
  const before = viewer;
  viewer = response.headers.get("pontoon-viewer") ?? viewer;
  if (before && viewer !== before) dispatchEvent(new Event("viewerchange"));
  if (response.ok) return json;
  if (response.status === 401 && path !== "login") dispatchEvent(new CustomEvent("loggedout", { detail: json.error }));
  throw Object.assign(new Error(json.error), { status: response.status });
}

let lastRequest = Promise.resolve();

/** Like `api`, but waits for the earlier calls, so that the Keys page has only one request in flight. */
export function apiInTurn(path, body) {
  const send = () => api(path, body);
  lastRequest = lastRequest.then(send, send);
  return lastRequest;
}

/** Runs requests for a part of the page, and keeps their error there. */
export async function load(part, requests) {
  if (part.isBusy) return;
  Object.assign(part, { isBusy: true, error: null });
  queueMicrotask(redraw);
  await requests().catch(error => (part.error = error));
  part.isBusy = false;
  redraw();
}

export const count = number => Math.round(number).toLocaleString("en-US");
export const plural = (number, noun, nouns = `${noun}s`) => `${count(number)} ${number === 1 ? noun : nouns}`;
/** A single request must not be rounded to a rate of 0. */
export const rate = perSecond => (perSecond > 0 && perSecond < 1 ? Math.max(perSecond, 0.1).toFixed(1) : count(perSecond));
const rounded = number => (number < 9.95 ? number.toFixed(1) : count(number));

/** Rounds down, so that 100% means all. */
export function percent(share) {
  if (share > 0 && share < 0.001) return "less than 0.1%";
  return `${share < 0.1 ? Math.floor(1000 * share) / 10 : Math.floor(100 * share)}%`;
}

export function micros(us) {
  if (us < 95) return `${Math.round(us)} µs`;
  return us < 999_500 ? `${rounded(us / 1e3)} ms` : `${rounded(us / 1e6)} s`;
}

export function span(seconds) {
  const [length, unit] = [[86_400, "d"], [3_600, "h"], [60, "min"]].find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${count(seconds / length)} ${unit}`;
}

export function bytes(number) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(number, 1)) / 10));
  const scaled = number / 1024 ** power;
  return power ? `${scaled < 99.95 ? scaled.toFixed(1) : count(scaled)} ${"KMGT"[power - 1]}iB` : `${number} B`;
}

export const clock = (unixMs, hasSeconds = true) => new Date(unixMs).toTimeString().slice(0, hasSeconds ? 8 : 5);

const SHAPES = {
  good: ["M8 0a8 8 0 1 0 0 16A8 8 0 0 0 8 0", "M4.6 8.3l2.3 2.3 4.5-5"],
  warning: ["M6.7 1.3a1.5 1.5 0 0 1 2.6 0l6.5 11.9a1.5 1.5 0 0 1-1.3 2.2h-13a1.5 1.5 0 0 1-1.3-2.2z", "M8 5.5v4M8 12.4v0"],
  bad: ["M4.7 0h6.6L16 4.7v6.6L11.3 16H4.7L0 11.3V4.7z", "M5.4 5.4l5.2 5.2m0-5.2l-5.2 5.2"],
  past: ["M8 0a8 8 0 1 0 0 16A8 8 0 0 0 8 0", "M8 4v4.3l2.6 1.6"],
};

/** A state has its own shape, so that nobody depends on its color. */
export const sign = state =>
  h(`svg.sign.${state}`, { viewBox: "0 0 16 16", "aria-hidden": "true" }, SHAPES[state].map(d => h("path", { d })));

export const section = (title, note, ...children) =>
  h("section", h("div.heading", h("h2", title), note && h("p", note)), children);

export const notice = (state, ...text) => h("p.notice", { role: state === "bad" && "alert" }, sign(state), h("span", text));
export const empty = text => h("p.empty", text);

/** Marks the spaces that a reader couldn't see or count: those at the ends, repeated ones, and unusual ones. */
export const withSpaces = (text, spaces = /(^\s+|\s{2,}|\s$|[^\S ])/) =>
  text.split(spaces).map((part, at) => (at % 2 ? h("span.space", part) : part));

/** `columns` are pairs of a title and classes. A row has the contents of its cells. */
export function table(columns, rows) {
  const contents = (cell, classes) => (typeof cell === "string" && classes?.includes("data") ? withSpaces(cell) : cell);
  const cells = (tag, row) => h("tr", row.map((cell, at) => h(`${tag}.${columns[at][1] ?? ""}`, [contents(cell, columns[at][1])])));
  return h("table", h("thead", cells("th", columns.map(([title]) => title))), h("tbody", rows.map(row => cells("td", row))));
}

/** A horizontal bar from pairs of a class and a size. `whole` is the size that fills it. */
export function bar(parts, whole = parts.reduce((sum, [, size]) => sum + size, 0)) {
  let x = 0;
  const rectangles = parts.map(([name, size]) => {
    const width = (100 * size) / (whole || 1);
    x += width;
    return h(`rect.${name}`, { x: `${x - width}%`, width: `${width}%`, height: "100%" });
  });
  return h("svg.bar", { "aria-hidden": "true" }, rectangles);
}

export const legend = items =>
  h("ul.legend", items.map(([name, label, value]) => h("li", h(`i.${name}`), label, value && h("b", value))));

let copied;

/** A command for the operator's terminal. The console itself changes nothing. */
export function command(text) {
  async function onclick({ currentTarget }) {
    // Without TLS, browsers offer no clipboard. The selection still helps.
    getSelection().selectAllChildren(currentTarget.previousSibling);
    await navigator.clipboard?.writeText(text).then(() => (copied = text), () => {});
    redraw();
  }
  return h("div.command", { "data-key": text }, h("code", text), h("button", { onclick, "aria-label": `Copy ${text}` }, copied === text ? "Copied" : "Copy"));
}

/** The address for clients of the console's own server, or undefined. */
export const ownAddress = ({ session, overview }) => overview?.members.find(member => member.id === session.server)?.address || undefined;

/** An open import refuses the writes of clients, however healthy the cluster is. */
export function importNotice(cluster) {
  const { state, source, operations, databases } = cluster?.import ?? {};
  return ["open", "cutover"].includes(state) && notice("warning", "An import of ", h("code", source),
    ` is ${state === "open" ? "in progress" : "cutting over"} (${plural(operations, "operation")} so far). Until it finishes, clients can't write and keys don't expire${databases ? ` in database ${databases}` : ""}.`);
}

/** Links the pages of the manual that a sentence names. The server has a copy of each. */
const withManualLinks = sentence =>
  sentence.split(/(docs\/operations\/[a-z-]+\.md)/).map((text, at) => (at % 2 ? h("a", { href: text, target: "_blank" }, text) : text));

export const problemList = problems =>
  h("ul.problems", problems.map(({ is_past, cause, server, peer, sentence, command: text }) =>
    h("li", { "data-key": [cause, server, peer].join() }, sign(is_past ? "past" : ["no-leader", "no-quorum"].includes(cause) ? "bad" : "warning"), h("p", withManualLinks(sentence)), command(text))));
