// The first page: is the cluster healthy, and how busy is it?

import { charts, eventShape } from "./chart.js";
import { shardNotice, splitNotice } from "./shards.js";
import { bytes, clock, count, h, importNotice, micros, notice, problemList, section, sign, span, table } from "./view.js";

const STATES = { healthy: "good", unhealthy: "bad" };
/** The left end of the lag's scale is 10^4 ms. */
const LAG_DECADES = 4;

export function overviewPage({ overview, cluster }, width) {
  const problems = overview.problems.filter(problem => !problem.is_past);
  return [
    h("div", health(overview.health), problems.length > 0 && problemList(problems), importNotice(cluster),
      shardNotice({ overview }, "figures"), splitNotice({ overview })),
    figures(overview),
    servers(overview.members),
    h("section", charts(overview, width), events(overview)),
  ];
}

function health(sentence) {
  const [word, ...rest] = (sentence ?? "starting: the first figures arrive in a moment").split(": ");
  const title = word[0].toUpperCase() + word.slice(1);
  return h("h1.health", { "aria-live": "polite" },
    sign(sentence ? STATES[word] ?? "warning" : "past"), h("span", h("b", `${title}:`), ` ${rest.join(": ")}.`));
}

function figures({ points, members }) {
  // A mean over a few seconds can be read before it changes.
  const latest = points.slice(-3);
  const rate = field => count(latest.reduce((sum, point) => sum + point[field], 0) / (latest.length || 1));
  const p99 = field => Math.max(0, ...latest.map(point => point[field][1]));
  const time = field => (p99(field) ? micros(p99(field)) : "–");
  const disk = Math.max(-1, ...members.map(member => diskPercent(member.sample) ?? -1));
  const figure = ([label, text]) => {
    const [number, unit] = text.split(" ");
    return h("div", h("dt", label), h("dd", number, unit && h("small", ` ${unit}`)));
  };
  return h("dl.figures", [
    ["reads per second", rate("reads")],
    ["writes per second", rate("writes")],
    ["read p99", time("read_us")],
    ["write p99", time("write_us")],
    ["fullest disk", disk >= 0 ? `${disk} %` : "–"],
  ].map(figure));
}

const diskPercent = sample => (sample?.disk_size_bytes ? Math.round(100 - (100 * sample.disk_free_bytes) / sample.disk_size_bytes) : null);

export const serverName = member => h("span.server", h("b", `${member.id}`), h("span", member.address || "no address yet"));

export function role(member) {
  if (!member.is_up) return h("span.role.down", sign("bad"), "no answer");
  return member.is_leader ? h("span.role.leader", "leader") : h("span.role", member.role === "voter" ? "follower" : member.role);
}

function servers(members) {
  const scale = h("span.scale", ["1 s", "0.1 s", "10 ms", "now"].map(text => h("span.tick", text)));
  const columns = [["Server"], ["Role"], [scale, "lag.medium"], ["Lag", "number"], ["Fsync", "number.medium"],
    ["Disk", "number.wide"], ["Clients", "number.wide"], ["Up for", "number.wide"]];
  const row = member => {
    const { lag_ms, fsync_us } = member;
    const sample = member.is_up ? member.sample : null;
    const disk = diskPercent(sample);
    return [
      serverName(member), role(member), lane(member), lag_ms === null ? "–" : lag_ms ? micros(lag_ms * 1000).replace(".0 ms", " ms") : "none",
      sample && fsync_us ? micros(fsync_us) : "–", disk === null ? "–" : `${disk}%`,
      sample ? count(sample.clients) : "–", sample ? span(sample.uptime_s) : "–",
    ];
  };
  return section("Servers", "and how far each is behind the leader", h("div.servers", table(columns, members.map(row))), snapshots(members));
}

/** A snapshot has no known size: the leader's files are compressed, and contain garbage. */
export function snapshots(members) {
  const stored = members.find(member => member.is_leader)?.sample?.state_bytes;
  return members.filter(member => member.snapshot_bytes !== null).map(member => notice("past",
    `Server ${member.id} is receiving a snapshot: ${bytes(member.snapshot_bytes)} so far.${stored ? ` The leader's data takes ${bytes(stored)} on its disk.` : ""}`));
}

/** The log as a lane from the past to now. The server's float is as far as its copy of the log. */
function lane({ lag_ms, is_leader }) {
  const x = `${100 * (1 - Math.min(1, Math.log10(Math.max(lag_ms, 1)) / LAG_DECADES))}%`;
  return h("svg.lane", { "aria-hidden": "true" },
    h("line.missing", { x2: "100%", y1: 8, y2: 8 }),
    [25, 50, 75].map(percent => h("line.grid", { x1: `${percent}%`, x2: `${percent}%`, y1: 2, y2: 14 })),
    lag_ms !== null && [h("line.copied", { x2: x, y1: 8, y2: 8 }), h(is_leader ? "circle.leads" : "circle", { cx: x, cy: 8, r: 5 })]);
}

function events({ events, unixOffset }) {
  const item = ({ at_ms, kind, text }) => h("li",
    h("svg", { viewBox: "0 0 12 12", "aria-hidden": "true" }, h(`path.event.${kind}`, { d: eventShape(kind, 6, 6) })),
    h("time", clock(at_ms + unixOffset)), text);
  return events.length > 0 && h("ul.events", { "aria-label": "Latest events" }, events.slice(-8).map(item));
}
