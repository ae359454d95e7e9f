// The third page: keys and their values. The server has escaped all bytes that aren't text.

import { formatJson, plainJson, unescapeJson } from "./json.js";
import { shardNotice } from "./shards.js";
import { forgetOverviews, forgetSamples, keysOverview } from "./summary.js";
import { apiInTurn, bytes, count, empty, h, load, notice, percent, plural, redraw, span, table, withSpaces } from "./view.js";

/** A search continues by itself for this many requests that find nothing. */
const EMPTY_PAGES_MAX = 10;
/** The server sends no more groups of a stream, and no more pending entries of a group. */
const GROUPS_MAX = 20;

/** For each type: the unit of its size, and the columns of its rows. A test in keys.rs checks that no type is missing. */
const TYPES = {
  string: {},
  hash: { unit: ["field"], columns: [["Field", "data"], ["Value", "data.rest"]] },
  list: { unit: ["element"], columns: [["Index", "number.first"], ["Element", "data.rest"]] },
  set: { unit: ["member"], columns: [["Member", "data"]] },
  zset: { unit: ["member"], columns: [["Rank", "number.first"], ["Member", "data.rest"], ["Score", "number"]] },
  stream: { unit: ["entry", "entries"], columns: [["ID, newest first", "data.id"], ["Fields", "data.rest"]] },
  "ReJSON-RL": { label: "json", display: plainJson, columns: [["Path", "data"], ["Value", "data.rest"]] },
  "MBbloom--": { label: "bloom", unit: ["item"], columns: [["Property", "data.rest"], ["Value", "number"]] },
};

/** The search and its keys so far, and the key on display. A late reply changes only its own object. */
let search, shown;
let formatsJson = true;

export function forgetKeys() {
  search = shown = undefined;
  forgetOverviews();
}

export function keysPage(state) {
  const { databases, shard } = state.session;
  followAddress(databases[0] ?? 0);
  const option = (value, label, chosen) => h("option", { value, selected: value === chosen }, label);
  return [
    h("div", h("h1", "Keys"), shardNotice(state, "keys")),
    h("form.search", { role: "search", onsubmit, onchange: ({ target }) => target.matches("select") && target.form.requestSubmit() },
      h("label.grows", "Prefix", h("input", { name: "prefix", value: search.prefix, placeholder: "user:", autocomplete: "off", autocapitalize: "off", spellcheck: "false" })),
      h("label", "Type", h("select", { name: "type" }, option("", "all", search.type), Object.keys(TYPES).map(type => option(type, typeLabel(type), search.type)))),
      h("label", "Database", h("select", { name: "database" }, databases.map(number => option(number, `${number}`, search.database)))),
      h("button.primary", "Search")),
    h("div", !search.prefix && !shown && keysOverview(search, { address, keyCells, shard })),
    h(shown ? "div.browser.open" : "div.browser",
      h("section.list", { "aria-label": "Keys", "aria-busy": `${search.isBusy}` }, list()),
      h("section.value", { "aria-label": "Value", tabindex: -1, "aria-busy": `${shown?.isBusy ?? false}` }, shown ? value() : empty("Choose a key to see its value."))),
  ];
}

/** The address of the current search with these changes. Browsers don't send a fragment, so keys stay out of access logs. */
function address(changes) {
  const { database, prefix, type, key } = { ...search, ...changes };
  const parameters = Object.entries({ db: database, prefix, type }).filter(([, text]) => text);
  if (key !== undefined) parameters.push(["key", key]);
  return parameters.length ? `#keys?${new URLSearchParams(parameters).toString().replaceAll("%3A", ":")}` : "#keys";
}

/** Starts the search and opens the key that the address names, unless they're already on display. */
function followAddress(firstDatabase) {
  const parameters = new URLSearchParams(location.hash.slice("#keys".length));
  const wanted = { database: +(parameters.get("db") ?? firstDatabase), prefix: parameters.get("prefix") ?? "", type: parameters.get("type") ?? "" };
  if (!search || address(wanted) !== address()) {
    search = { ...wanted, keys: [], next: null };
    shown = undefined;
    forgetSamples();
    findMore(search);
    // Fields that the user has edited ignore their attributes until then.
    queueMicrotask(() => document.querySelector(".search")?.reset());
  }
  const key = parameters.get("key") ?? undefined;
  if (key === shown?.key) return;
  const left = shown && address({ key: shown.key });
  shown = key === undefined ? undefined : { database: search.database, key };
  if (shown) turnTo(shown, [null]);
  queueMicrotask(() => (shown ? document.querySelector(".value") : [...document.links].find(({ hash }) => hash === left))?.focus());
}

function onsubmit(event) {
  event.preventDefault();
  const { database, prefix, type } = event.target.elements;
  location.hash = address({ database: +database.value, prefix: prefix.value, type: type.value });
  // Repeating a search refreshes it.
  search = undefined;
  redraw();
}

const findMore = own => load(own, async () => {
  for (let request = 0; request < EMPTY_PAGES_MAX && own === search; request++) {
    const { keys, covered, next } = await apiInTurn("keys", { database: own.database, key: own.prefix, type: own.type || null, cursor: own.next });
    own.keys.push(...keys);
    Object.assign(own, { covered, next });
    if (keys.length || !next) break;
  }
});

/** Shows the page at the last cursor. The earlier cursors lead back. */
const turnTo = (own, cursors) => load(own, async () => {
  own.wanted = cursors;
  own.page = await apiInTurn("key", { database: own.database, key: own.key, cursor: cursors.at(-1) });
  own.cursors = cursors;
});

function size({ type, size }) {
  if (size === null) return "";
  return TYPES[type]?.unit ? plural(size, ...TYPES[type].unit) : bytes(size);
}

const lifetime = ({ ttl_ms }) => (ttl_ms > 0 ? span(ttl_ms / 1000) : "");
const typeLabel = type => TYPES[type]?.label ?? type ?? "hidden";
const keyName = key => (key ? withSpaces(key) : "(empty name)");
const badge = type => h("span.type", typeLabel(type));

/** The name and the type of a key, for a row of a table. */
function keyCells({ key, is_cut, type }) {
  // The address of the open key doesn't change, so nothing else would read it again.
  function onclick() {
    if (key === shown?.key) turnTo(shown, [null]);
  }
  const link = { href: address({ key }), "data-key": key, "aria-current": key === shown?.key && "true", onclick };
  return [is_cut ? h("span.key", keyName(key)) : h("a.key", link, keyName(key)), badge(type)];
}

/** Whether the server hasn't answered or was busy, as opposed to refusing the request. */
const isTemporary = error => error?.status === 0 || error?.status >= 500;

function list() {
  const { keys, covered, next, isBusy, error } = search;
  const row = entry => [...keyCells(entry), size(entry), lifetime(entry)];
  const columns = [["Key", "rest"], ["Type"], ["Size", "number.medium"], ["Expires", "number.wide"]];
  const summary = isBusy ? "Searching…" : next ? `${plural(keys.length, "key")} so far, ${percent(covered)} searched`
    : keys.length ? plural(keys.length, "key") : "No matching keys that you have permission to read.";
  return [
    h("div.scrolls", keys.length > 0 && table(columns, keys.map(row))),
    h("div.pager", error ? notice("bad", error.message) : h("span", { role: "status" }, summary),
      (next || isTemporary(error)) && h("button", { onclick: () => findMore(search) }, error ? "Try again" : "More keys")),
  ];
}

function value() {
  const { key, page, cursors, wanted, error } = shown;
  const close = () => (location.hash = address());
  const title = h("div.title", { onkeydown: ({ key }) => key === "Escape" && close() }, h("h2", keyName(key)), h("button", { onclick: close }, "Close"));
  const failure = error && h("div.pager", notice("bad", error.message), isTemporary(error) && h("button", { onclick: () => turnTo(shown, wanted) }, "Try again"));
  if (!page || (error && !isTemporary(error))) return [title, failure || empty("Reading…")];
  const turn = (label, to) => h("button", { "aria-disabled": `${!to}`, onclick: () => to && turnTo(shown, to) }, label);
  const contents = page.type === "string"
    // One page of a longer string may be valid JSON by chance.
    ? h("pre", page.next || cursors.length > 1 ? page.rows[0]?.[1] : text(page.rows[0]?.[1] ?? "", cell => withSpaces(cell, /(^ +| $)/)))
    : table(TYPES[page.type].columns, page.rows.map(row => row.map(cell => text(cell, TYPES[page.type].display))));
  function onchange({ target }) {
    formatsJson = target.checked;
    redraw();
  }
  return [
    title,
    h("p.facts", badge(page.type), h("span", size(page)), h("span", page.ttl_ms > 0 ? `expires in ${lifetime(page)}` : page.ttl_ms === -1 && "never expires"),
      contents.querySelector(".json") && h("label.check", h("input", { type: "checkbox", checked: formatsJson, onchange }), "Format JSON")),
    h("div", page.type === "stream" && groups(page.groups)),
    h("div.scrolls.contents", { "data-key": cursors.length, tabindex: 0, role: "group", "aria-label": "Contents" }, contents),
    (page.next || cursors.length > 1) && h("div.pager", h("span", { role: "status" }, `Page ${cursors.length}`),
      turn("Previous", cursors.length > 1 && cursors.slice(0, -1)), turn("Next", page.next && [...cursors, page.next])),
    failure,
  ];
}

/** `display` converts the server's text, unless it's a JSON object or array. */
function text(cell, display = withSpaces) {
  if (Array.isArray(cell)) return fields(cell);
  const json = unescapeJson(`${cell}`);
  return json ? h("span.json", formatsJson ? formatJson(json) : json) : display(`${cell}`);
}

const fields = flat => flat.map((cell, at) => at % 2 === 1 && h("span.pair", h("span.field", withSpaces(flat[at - 1])), " ", text(cell), " "));

function groups(all) {
  if (!all?.length) return empty(all ? "No consumer groups." : "To see consumer groups, you need permission to run XINFO GROUPS.");
  const group = ({ name, consumers, pending, lag }) => [name, count(consumers), count(pending), lag === null ? "unknown" : count(lag)];
  const pending = all.flatMap(({ name, oldest_pending }) =>
    (oldest_pending ?? []).map(([id, consumer, idleMs, deliveries]) => [id, `${name} / ${consumer}`, span(idleMs / 1000), count(deliveries)]));
  return h("div.groups",
    table([["Group", "data.rest"], ["Consumers", "number"], ["Pending", "number"], ["Lag", "number"]], all.map(group)),
    all.length === GROUPS_MAX && empty(`Showing the first ${GROUPS_MAX} groups. Use XINFO GROUPS to list them all.`),
    pending.length > 0 && h("div.scrolls", { tabindex: 0, role: "group", "aria-label": "Pending entries" },
      table([["Oldest pending", "data.id"], ["Consumer", "data.rest"], ["Idle", "number"], ["Deliveries", "number.medium"]], pending)),
    all.some(({ pending, oldest_pending }) => pending > oldest_pending?.length)
      && empty(`Showing the oldest ${GROUPS_MAX} pending entries of each group. Use XPENDING to list them all.`));
}
