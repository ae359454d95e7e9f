// The first page: is the cluster healthy, and how busy is it?

import { charts, eventShape } from "./chart.js";
import { shardNotice, splitNotice } from "./shards.js";
import { bytes, clock, count, empty, h, importNotice, micros, notice, problemList, rate, section, sign, span, table } from "./view.js";

const STATES = { healthy: "good", diverged: "bad", unhealthy: "bad" };
/** The left end of the lag's scale is 10^4 ms. */
const LAG_DECADES = 4;
/** The tiles cover this many points, one for each second, so that they can be read before they change. */
const TILE_POINTS = 5;

export function overviewPage({ session, overview, cluster }, width) {
  const problems = overview.problems.filter(problem => !problem.is_past);
  return [
    h("div", health(overview.health), problems.length > 0 && problemList(problems), importNotice(cluster),
      shardNotice({ session, overview }, "metrics"), splitNotice({ overview })),
    figures(overview),
    servers(overview.members),
    h("section", charts(overview, width), events(overview)),
    h("div.network", overview.members.length > 1 && roundTrips(overview), proxies(overview)),
  ];
}

const health = ({ verdict, reason }) =>
  h("h1.health", { "aria-live": "polite" },
    sign(STATES[verdict] ?? "warning"), h("span", h("b", `${verdict[0].toUpperCase()}${verdict.slice(1)}:`), ` ${reason}.`));

function figures({ points, members }) {
  const latest = points.slice(-TILE_POINTS);
  const period = `last ${TILE_POINTS} s`;
  const mean = field => rate(latest.reduce((sum, point) => sum + point[field], 0) / (latest.length || 1));
  const p99 = field => Math.max(0, ...latest.map(point => point[field][1]));
  const time = field => (p99(field) ? micros(p99(field)) : "–");
  const disk = Math.max(-1, ...members.map(member => diskPercent(member.sample) ?? -1));
  const figure = ([label, text]) => {
    const [number, unit] = text.split(" ");
    return h("div", h("dt", label), h("dd", number, unit && h("small", ` ${unit}`)));
  };
  return h("dl.figures", [
    [`reads per second, ${period}`, mean("reads")],
    [`writes per second, ${period}`, mean("writes")],
    [`read p99, ${period}`, time("read_us")],
    [`write p99, ${period}`, time("write_us")],
    ["fullest disk, now", disk >= 0 ? `${disk} %` : "–"],
  ].map(figure));
}

const diskPercent = sample => (sample?.disk_size_bytes ? Math.round(100 - (100 * sample.disk_free_bytes) / sample.disk_size_bytes) : null);

export const serverName = member => h("span.server", h("b", `${member.id}`), h("span", member.address || "no address yet"));

export function role(member) {
  if (!member.is_up) return h("span.role.down", sign("bad"), "no answer");
  const name = member.is_leader ? "leader" : member.role === "voter" ? "follower" : member.role;
  const { fault, slowness } = member.health ?? {};
  if (fault) return h("span.role.down", sign("bad"), fault.replace("-", " "));
  if (member.is_diverged) return h("span.role.down", sign("bad"), `diverged ${name}`);
  return h(member.is_leader ? "span.role.leader" : "span.role", slowness && sign("warning"), slowness ? `slow ${name}` : name);
}

function roundTrips({ members: all, health }) {
  const members = all.filter(member => member.role !== "standby");
  const cell = (from, to) => {
    if (health.broken_links.some(link => link.from === from.id && link.to === to.id)) return h("b.bad", "broken");
    const us = from.health?.round_trips_us[to.id];
    return from === to ? "" : us === undefined ? "–" : micros(us);
  };
  return section("Round trips", "between the servers", h("div.matrix", { tabindex: 0, role: "group", "aria-label": "Round trips" },
    table([["From"], ...members.map(({ id }) => [`to ${id}`, "number"])],
      members.map(from => [h("b", `${from.id}`), ...members.map(to => cell(from, to))]))));
}

function proxies({ proxies, proxy_ids: ids }) {
  const rows = Object.entries(proxies).map(([name, servers]) => [name, ids[name] ?? "", servers.join(", ") || "unknown"]);
  return section("Proxies", "and the servers they use",
    rows.length ? table([["Proxy", "data.rest"], ["Id", "data"], ["Server", "number"]], rows) : empty("No proxy is connected."));
}

function servers(members) {
  const scale = h("span.scale", ["1 s", "0.1 s", "10 ms", "now"].map(text => h("span.tick", text)));
  const columns = [["Server"], ["Role"], [scale, "lag.medium"], ["Lag", "number"], ["Fsync", "number.medium"],
    ["Disk", "number.wide"], ["Clients", "number.wide"], ["Uptime", "number.wide"]];
  const row = member => {
    const { lag_ms, fsync_us } = member;
    const sample = member.is_up ? member.sample : null;
    const disk = diskPercent(sample);
    return [
      serverName(member), role(member), lagBar(member), lag_ms === null ? "–" : lag_ms ? micros(lag_ms * 1000).replace(".0 ms", " ms") : "none",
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

/** Draws the log as a bar from the past to now, with a marker where the server's copy ends. */
function lagBar({ lag_ms, is_leader }) {
  const x = `${100 * (1 - Math.min(1, Math.log10(Math.max(lag_ms, 1)) / LAG_DECADES))}%`;
  return h("svg.lag-bar", { "aria-hidden": "true" },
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
