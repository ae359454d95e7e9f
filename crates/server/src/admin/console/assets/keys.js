// The third page: keys and their values. The server has escaped all bytes that aren't text.

import { shardNotice } from "./shards.js";
import { api, bytes, count, empty, h, notice, plural, redraw, span, table } from "./view.js";

const DATABASES = 16;
/** A search continues by itself for this many requests that find nothing. */
const EMPTY_PAGES_MAX = 10;
/** The server sends no more groups of a stream. */
const GROUPS_MAX = 20;

/** For each type: the unit of its size, and the columns of its rows. A test in keys.rs checks that no type is missing. */
const TYPES = {
  string: {},
  hash: { unit: ["field"], columns: [["Field", "data"], ["Value", "data.rest"]] },
  list: { unit: ["element"], columns: [["Index", "number.first"], ["Element", "data.rest"]] },
  set: { unit: ["member"], columns: [["Member", "data"]] },
  zset: { unit: ["member"], columns: [["Rank", "number.first"], ["Member", "data.rest"], ["Score", "number"]] },
  stream: { unit: ["entry", "entries"], columns: [["ID, newest first", "data.id"], ["Fields", "data.rest"]] },
  "ReJSON-RL": { label: "json", columns: [["Path", "data"], ["Value", "data.rest"]] },
};

/** The search and its keys so far, and the key on display. A late reply changes only its own object. */
let search, shown;

export function forgetKeys() {
  search = shown = undefined;
}

export function keysPage(state) {
  if (!search) find(0, "");
  return [
    h("div", h("h1", "Keys"), shardNotice(state, "keys")),
    h("form.search", { role: "search", onsubmit, onchange: ({ target }) => target.name === "database" && target.form.requestSubmit() },
      h("label.grows", "Prefix", h("input", { name: "prefix", value: search.key, placeholder: "user:", autocomplete: "off", autocapitalize: "off", spellcheck: "false" })),
      h("label", "Database", h("select", { name: "database" },
        Array.from({ length: DATABASES }, (_, number) => h("option", { selected: number === search.database }, `${number}`)))),
      h("button.primary", "Search")),
    h(shown ? "div.browser.open" : "div.browser",
      h("section.list", { "aria-label": "Keys", "aria-busy": `${search.isBusy}` }, list()),
      h("section.value", { "aria-label": "Value", tabindex: -1, "aria-busy": `${shown?.isBusy ?? false}` }, shown ? value() : empty("Choose a key to see its value."))),
  ];
}

function onsubmit(event) {
  event.preventDefault();
  const { database, prefix } = event.target.elements;
  find(+database.value, prefix.value);
}

function find(database, key) {
  [search, shown] = [{ database, key, keys: [], next: null }, undefined];
  findMore(search);
}

/** Runs requests for a part of the page, and keeps their error there. */
async function load(part, requests) {
  if (part.isBusy) return;
  Object.assign(part, { isBusy: true, error: null });
  queueMicrotask(redraw);
  await requests().catch(error => (part.error = error));
  part.isBusy = false;
  redraw();
}

const findMore = own => load(own, async () => {
  for (let request = 0; request < EMPTY_PAGES_MAX && own === search; request++) {
    const { keys, next } = await api("keys", { database: own.database, key: own.key, cursor: own.next });
    own.keys.push(...keys);
    own.next = next;
    if (keys.length || !next) break;
  }
});

/** Shows the page at the last cursor. The earlier cursors lead back. */
const turnTo = (own, cursors) => load(own, async () => {
  own.page = await api("key", { database: search.database, key: own.key, cursor: cursors.at(-1) });
  own.cursors = cursors;
});

function open(key) {
  shown = { key };
  turnTo(shown, [null]);
  redraw();
  document.querySelector(".value").focus();
}

function close() {
  const button = document.querySelector(".list [aria-current]");
  shown = undefined;
  redraw();
  button?.focus();
}

function size({ type, size }) {
  if (size === null) return "";
  return TYPES[type]?.unit ? plural(size, ...TYPES[type].unit) : bytes(size);
}

const lifetime = ({ ttl_ms }) => (ttl_ms > 0 ? span(ttl_ms / 1000) : "");
const badge = type => h("span.type", TYPES[type]?.label ?? type ?? "hidden");

function list() {
  const { keys, next, isBusy, error } = search;
  const row = entry => [
    entry.is_cut ? h("span.key", entry.key)
      : h("button.key", { onclick: () => open(entry.key), "aria-current": entry.key === shown?.key && "true" }, entry.key || "(empty name)"),
    badge(entry.type), size(entry), lifetime(entry),
  ];
  const columns = [["Key", "rest"], ["Type"], ["Size", "number.medium"], ["Expires", "number.wide"]];
  const summary = isBusy ? "Searching…" : next ? `${plural(keys.length, "key")} so far` : keys.length ? plural(keys.length, "key") : "No matching keys that you have permission to read.";
  return [
    h("div.scrolls", keys.length > 0 && table(columns, keys.map(row))),
    error ? notice("bad", error.message)
      : h("div.pager", h("span", { role: "status" }, summary), next && h("button", { onclick: () => findMore(search) }, "More keys")),
  ];
}

function value() {
  const { key, page, cursors, error } = shown;
  const title = h("div.title", { onkeydown: ({ key }) => key === "Escape" && close() }, h("h2", key || "(empty name)"), h("button", { onclick: close }, "Close"));
  if (error || !page) return [title, error ? notice("bad", error.message) : empty("Reading…")];
  const turn = (label, to) => h("button", { "aria-disabled": `${!to}`, onclick: () => to && turnTo(shown, to) }, label);
  const text = cell => (Array.isArray(cell) ? fields(cell) : `${cell}`);
  const contents = page.type === "string"
    ? h("pre", page.rows[0]?.[1] ?? "")
    : table(TYPES[page.type].columns, page.rows.map(row => row.map(text)));
  return [
    title,
    h("p.facts", badge(page.type), h("span", size(page)), h("span", page.ttl_ms > 0 ? `expires in ${lifetime(page)}` : page.ttl_ms === -1 && "never expires")),
    h("div", page.groups?.length > 0 && groups(page.groups)),
    h("div.scrolls.contents", { tabindex: 0, role: "group", "aria-label": "Contents" }, contents),
    (page.next || cursors.length > 1) && h("div.pager", h("span", { role: "status" }, `Page ${cursors.length}`),
      turn("Previous", cursors.length > 1 && cursors.slice(0, -1)), turn("Next", page.next && [...cursors, page.next])),
  ];
}

const fields = flat => flat.map((text, at) => at % 2 === 1 && h("span.pair", h("span.field", flat[at - 1]), ` ${text} `));

function groups(all) {
  const group = ({ name, consumers, pending, lag }) => [name, count(consumers), count(pending), lag === null ? "unknown" : count(lag)];
  const pending = all.flatMap(({ name, oldest_pending }) =>
    (oldest_pending ?? []).map(([id, consumer, idleMs, deliveries]) => [id, `${name} / ${consumer}`, span(idleMs / 1000), count(deliveries)]));
  return h("div.groups",
    table([["Group", "data.rest"], ["Consumers", "number"], ["Pending", "number"], ["Lag", "number"]], all.map(group)),
    all.length === GROUPS_MAX && empty(`Showing the first ${GROUPS_MAX} groups. Use XINFO GROUPS to list them all.`),
    pending.length > 0 && h("div.scrolls", { tabindex: 0, role: "group", "aria-label": "Pending entries" },
      table([["Oldest pending", "data.id"], ["Consumer", "data.rest"], ["Idle", "number"], ["Deliveries", "number.medium"]], pending)));
}
