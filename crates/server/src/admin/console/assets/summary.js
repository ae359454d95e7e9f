// The overview on the Keys page: which prefixes take up the space, and how long are the queues?

import { Summary } from "./prefixes.js";
import { apiInTurn, bar, bytes, clock, count, empty, h, load, notice, percent, plural, redraw, section, table, withSpaces } from "./view.js";

/** The overview scans a database of up to this many keys completely. In a larger one, it pauses after a sample. */
const SMALL_KEYS_MAX = 250_000;
const SAMPLE_KEYS = 20_000;
/** A scan takes hundreds of requests, so it stops only after this many in a row have had no answer. */
const UNANSWERED_MAX = 3;
/** The overview points out the keys and bytes that its estimates leave out if they exceed this share, which chance can't explain. */
const UNEXPLAINED_SHARE_MIN = 0.05;
const MARKS = { exact: "", estimate: "≈ ", minimum: "≥ " };

/** The scans by the address of their database and type. */
const scans = new Map();

export const forgetOverviews = () => scans.clear();
/** A sample is quick to repeat, whereas a scan of all keys is worth keeping while the user looks around. */
export const forgetSamples = () => scans.forEach((scan, id) => scan.isFull || scans.delete(id));

/**
 * Draws the overview, and requests its next part. Every reply causes a redraw, so a scan runs only while the page shows it.
 * `address` and `keyCells` link to a search and to a key.
 */
export function keysOverview({ database, type }, { address, keyCells, shard }) {
  const id = address();
  if (!scans.has(id)) scans.set(id, { database, type, summary: new Summary(), next: null, scanned: 0, unanswered: 0, opened: new Map() });
  const scan = scans.get(id);
  const { root, isComplete } = scan.summary;
  const isRunning = !isComplete && !scan.error && (scan.isWanted ?? (scan.scanned < SAMPLE_KEYS || isSmall(scan)));
  if (isRunning) scanMore(scan);
  function startOver() {
    scans.delete(id);
    redraw();
  }
  function stopOrContinue() {
    Object.assign(scan, isRunning ? { isWanted: false } : { isWanted: true, isFull: true, error: null, unanswered: 0 });
    redraw();
  }
  const { share, extent } = progress(scan.summary);
  const status = isComplete ? `Scanned all keys${shard ? " of this shard" : ""} at ${clock(scan.repliedAt)}` : `${isRunning ? "Scanning:" : "Sampled"} ${extent}`;
  return h("div.summary", { role: "group", "aria-label": "Overview of the keys", "aria-busy": `${isRunning}` },
    h("div.pager",
      h("progress", { value: share, "aria-label": "Scanned" }),
      h("span", { role: "status" }, status),
      h("button", { onclick: startOver }, "Start over"),
      h("button.scan", { onclick: stopOrContinue, "aria-disabled": `${isComplete}` }, isRunning ? "Stop" : "Scan all keys")),
    h("div", scan.error && notice("bad", scan.error.message)),
    root.keys > 0 ? h("div.halves", prefixTree(scan, address), longest(scan.summary, keyCells))
      : !isRunning && !isComplete && !scan.error && empty("No matching keys in the sample. Scan all keys to find them."));
}

/** If the number of keys isn't known, the progress so far gives an estimate. */
const isSmall = ({ scanned, summary: { totalKeys, covered } }) => (totalKeys ?? scanned / covered) <= SMALL_KEYS_MAX;

/** Counts keys if their total is known, because one slot can hold most of them. */
function progress({ root, isComplete, covered, totalKeys }) {
  if (isComplete || !totalKeys) return { share: covered, extent: `${percent(covered)} of the slots` };
  const seen = Math.min(root.keys, totalKeys);
  return { share: seen / totalKeys, extent: `${count(seen)} of ${plural(totalKeys, "key")}` };
}

const scanMore = scan => load(scan, async () => {
  const reply = await apiInTurn("summary", { database: scan.database, type: scan.type || null, cursor: scan.next }).catch(error => {
    if (error.status !== 0 || ++scan.unanswered >= UNANSWERED_MAX) throw error;
  });
  if (!reply) return;
  scan.summary.add(reply);
  Object.assign(scan, { next: reply.next, scanned: scan.scanned + reply.scanned, unanswered: 0, repliedAt: Date.now() });
});

function prefixTree({ summary, opened }, address) {
  const whole = summary.figures(summary.root);
  const measure = whole.bytes > 0 ? "bytes" : "keys";
  let hasMarks = false;
  function cells({ precision, keys, bytes: size }) {
    hasMarks ||= precision !== "exact";
    return [MARKS[precision] + count(precision === "estimate" ? +keys.toPrecision(3) : keys), size > 0 ? MARKS[precision] + bytes(Math.round(size)) : "–"];
  }
  // The bars leave room for the part of the database that no prefix explains.
  const barWhole = Math.max(whole[measure], (!summary.isComplete && measure === "bytes" && summary.totalBytes) || 0);
  const rows = (branches, parentPrefix, depth) => branches.flatMap(({ name, node }) => {
    const prefix = parentPrefix + name;
    const figures = summary.figures(node);
    const below = summary.branches(node);
    const canOpen = below[0]?.name !== undefined;
    // A prefix at the top starts out open, unless it's followed by ids or the like.
    const isOpen = canOpen && (opened.get(prefix) ?? (depth === 0 && below[0].node[measure] >= node[measure] / 10));
    function onclick() {
      opened.set(prefix, !isOpen);
      redraw();
    }
    const title = h("div.branch", Array.from({ length: depth }, () => h("span.indent")),
      canOpen ? h("button.toggle", { onclick, "aria-expanded": `${isOpen}`, "aria-label": `Prefixes under ${prefix}` }) : h("span.toggle"),
      name === undefined ? h("span.quiet", "other keys") : h("a.key", { href: address({ prefix }), "data-key": prefix }, withSpaces(name)),
      !summary.isComplete && node.tagged_keys > 0 && h("span.type", "hash tag"));
    return [[title, ...cells(figures), bar([["writes", figures[measure]]], barWhole)], ...(isOpen ? rows(below, prefix, depth + 1) : [])];
  });
  const columns = [["Prefix", "rest"], ["Keys", "number"], ["Size", "number"], ["Share", "share.wide"]];
  const [keys, size] = cells(whole);
  return section("Prefixes", `${keys} ${keys === "1" ? "key" : "keys"}${whole.bytes > 0 ? `, ${size}` : ""}`,
    h("div", !summary.isComplete && unseenNotice(summary, whole)),
    h("div.scrolls", { tabindex: 0, role: "group", "aria-label": "Prefixes" }, table(columns, rows(summary.branches(summary.root), "", 0))),
    hasMarks && h("p.cause", "≈ marks an estimate, and ≥ a lower bound. ", summary.isComplete
      ? "There were too many prefixes to count them all." : "A sample can miss a very large key, and undercounts or misses prefixes with a {hash tag}."),
    whole.bytes === 0 && h("p.cause", "To see sizes, you need permission to run MEMORY USAGE."));
}

/** Any key that the scan hasn't seen could be the largest, so say how much is left. */
function unseenNotice({ root, covered, totalKeys, totalBytes }, estimate) {
  const isUnexplained = (total, estimated) => total - estimated > UNEXPLAINED_SHARE_MIN * total;
  return notice("past", h("b", "This ranking may be wrong. "),
    totalBytes > root.bytes ? `The scan hasn't seen ${bytes(totalBytes - root.bytes)} of the database's ${bytes(totalBytes)}` : `The scan has covered only ${percent(covered)} of the slots`,
    isUnexplained(totalBytes, estimate.bytes) && `, and its estimates leave ${bytes(Math.round(totalBytes - estimate.bytes))} unexplained`, ". ",
    isUnexplained(totalKeys, estimate.keys) && `The database has ${plural(totalKeys, "key")}, so the sample misses about ${count(+(totalKeys - estimate.keys).toPrecision(2))}.`);
}

function longest({ longest, unmeasured, isComplete }, keyCells) {
  const rows = longest.map(entry => [...keyCells(entry), count(entry.size)]);
  return section("Longest lists, streams and sorted sets", !isComplete && "so far: longer ones may be missing",
    rows.length ? h("div.scrolls", { tabindex: 0, role: "group", "aria-label": "Longest keys" }, table([["Key", "rest"], ["Type"], ["Length", "number"]], rows))
      : unmeasured === 0 && empty(isComplete ? "None with any elements." : "None in the sample. Scan all keys to find your queues."),
    unmeasured > 0 && h("p.cause", `This leaves out ${plural(unmeasured, "key")} whose length couldn't be read. You need permission to run TYPE, LLEN, XLEN and ZCARD.`));
}
