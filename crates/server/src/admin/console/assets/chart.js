// Requests per second and latency, on one time axis with the cluster's events.

import { clock, count, h, legend, micros, redraw } from "./view.js";

const LEFT = 56;
const HEIGHT = 120;
/** Points that are further apart aren't connected: the server was paused. */
const GAP_MS = 3_500;

/** The time under the pointer, or the one that the arrow keys have chosen. */
let chosenMs = null;

/** `unixOffset` turns the server's times into the browser's. */
export function charts({ points, events, now_ms, unixOffset }, width) {
  const spanMs = Math.min(900_000, Math.max(60_000, now_ms - (points[0]?.at_ms ?? now_ms)));
  const endMs = points.at(-1)?.at_ms ?? now_ms;
  const startMs = endMs - spanMs;
  const x = ms => +(LEFT + ((ms - startMs) / spanMs) * (width - LEFT - 1)).toFixed(1);
  const shown = points.filter(point => point.at_ms >= startMs);
  const nearest = ms => shown.reduce((best, point) => (Math.abs(point.at_ms - ms) < Math.abs(best.at_ms - ms) ? point : best), shown[0]);
  const chosen = chosenMs === null ? undefined : nearest(chosenMs);
  const marks = events.filter(event => event.at_ms >= startMs);
  const axis = { x, width, shown, chosen, marks };

  function choose(ms) {
    chosenMs = ms;
    redraw();
  }
  const handlers = {
    onpointermove: ({ clientX, currentTarget }) =>
      choose(startMs + ((clientX - currentTarget.getBoundingClientRect().left - LEFT) / (width - LEFT)) * spanMs),
    onpointerleave: () => choose(null),
    onblur: () => choose(null),
    onkeydown({ key }) {
      const direction = { ArrowLeft: -1, ArrowRight: 1 }[key];
      if (direction) choose((chosen?.at_ms ?? endMs) + (direction * spanMs) / 60);
    },
  };
  const label = "Charts. Use the left and right arrow keys to select a time.";
  const time = chosen && `at ${clock(chosen.at_ms + unixOffset)}`;
  return h("div.charts", { tabindex: 0, role: "group", "aria-label": label, ...handlers },
    throughput(axis, time), latency(axis, time), timeAxis(axis, startMs, spanMs, unixOffset));
}

function throughput(axis, time) {
  const highest = Math.max(10, ...axis.shown.map(point => point.reads + point.writes));
  const power = 10 ** Math.floor(Math.log10(highest));
  const top = power * [1, 1.2, 1.6, 2, 3, 4, 6, 8, 10].find(step => step * power >= highest);
  const y = rate => HEIGHT * (1 - rate / top);
  const short = rate => rate.toLocaleString("en-US", { notation: "compact" });
  const [writes, all] = [point => y(point.writes), point => y(point.reads + point.writes)];
  const { chosen } = axis;
  return [
    heading("Requests per second", time, [
      ["reads", "reads", chosen && count(chosen.reads)],
      ["writes", "writes", chosen && count(chosen.writes)],
    ]),
    plot(axis, "Reads and writes per second, stacked", [0, top / 2, top].map(rate => [y(rate), short(rate)]), [
      h("path.area.reads", { d: area(axis, all, writes) }),
      h("path.area.writes", { d: area(axis, writes, () => HEIGHT) }),
      h("path.curve.reads", { d: curve(axis, all) }),
      h("path.curve.writes", { d: curve(axis, writes) }),
    ]),
  ];
}

function latency(axis, time) {
  const times = axis.shown.flatMap(point => [...point.write_us, point.read_us[1]]).filter(Boolean);
  const low = Math.floor(Math.log10(Math.min(1_000, ...times)));
  const high = Math.max(low + 2, Math.ceil(Math.log10(Math.max(10_000, ...times))));
  const y = us => (us ? (HEIGHT * (high - Math.log10(us))) / (high - low) : null);
  const powers = Array.from({ length: high - low + 1 }, (_, at) => 10 ** (low + at));
  const [p50, p99, p999] = [0, 1, 2].map(at => point => y(point.write_us[at]));
  const value = (field, at) => axis.chosen && (axis.chosen[field][at] ? micros(axis.chosen[field][at]) : "none");
  return [
    heading("Latency", time ?? "of the slowest server", [
      ["reads", "read p99", value("read_us", 1)],
      ["writes", "write p50", value("write_us", 0)],
      ["band", "write p99", value("write_us", 1)],
      ["tail", "write p99.9", value("write_us", 2)],
    ]),
    plot(axis, "Latency of reads and writes, on a logarithmic scale", powers.map(us => [y(us), micros(us).replace(".0", "")]), [
      h("path.area.writes", { d: area(axis, p99, p50) }),
      h("path.curve.tail", { d: curve(axis, p999) }),
      h("path.curve.reads", { d: curve(axis, point => y(point.read_us[1])) }),
      h("path.curve.writes", { d: curve(axis, p50) }),
    ]),
  ];
}

const heading = (title, note, items) => h("div.heading", h("h2", title), h("p", note ?? ""), legend(items));

function plot({ x, width, chosen, marks }, label, ticks, paths) {
  const vertical = (name, ms) => h(`line.${name}`, { x1: x(ms), x2: x(ms), y1: 0, y2: HEIGHT });
  return h("svg.plot", { role: "img", "aria-label": label, viewBox: `0 0 ${width} ${HEIGHT}`, height: HEIGHT },
    h("g", ticks.map(([y, text]) => [
      h("line.grid", { x1: LEFT, x2: width, y1: Math.round(y) + 0.5, y2: Math.round(y) + 0.5 }),
      h("text", { x: LEFT - 8, y: y + 4, "text-anchor": "end" }, text),
    ])),
    h("g", paths),
    h("g", marks.filter(mark => mark.kind === "election").map(mark => vertical("mark", mark.at_ms))),
    chosen && vertical("cursor", chosen.at_ms));
}

function timeAxis({ x, width, marks }, startMs, spanMs, unixOffset) {
  const stepMs = 1000 * ([10, 15, 30, 60, 120, 300].find(seconds => (seconds * 1000 * (width - LEFT)) / spanMs >= 96) ?? 300);
  const labels = [];
  for (let ms = Math.ceil((startMs + unixOffset) / stepMs) * stepMs; x(ms - unixOffset) < width - 28; ms += stepMs) {
    labels.push(h("text", { x: x(ms - unixOffset), y: 28, "text-anchor": "middle" }, clock(ms, stepMs < 60_000)));
  }
  return h("svg.plot.axis", { "aria-hidden": "true", viewBox: `0 0 ${width} 32`, height: 32 },
    h("g", labels), h("g", marks.map(mark => h(`path.event.${mark.kind}`, { d: eventShape(mark.kind, x(mark.at_ms), 8) }))));
}

/** A triangle for an election, a square for a failure, and a circle for other events. */
export function eventShape(kind, x, y) {
  const shapes = { election: "m0-5l5.5 9h-11z", gone: "m-4-4h8v8h-8z", member: "m-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0" };
  return `M${x} ${y}${shapes[kind]}`;
}

/** Splits the points into runs without a gap. */
function runs({ shown }, y) {
  const all = [];
  shown.forEach((point, at) => {
    if (y(point) === null) return;
    const before = shown[at - 1];
    if (!before || y(before) === null || point.at_ms - before.at_ms > GAP_MS) all.push([]);
    all.at(-1).push(point);
  });
  return all;
}

const trace = ({ x }, run, y) => run.map(point => `${x(point.at_ms)} ${y(point).toFixed(1)}`).join("L");
// A single point becomes a short dash.
const curve = (axis, y) => runs(axis, y).map(run => `M${trace(axis, run, y)}${run.length > 1 ? "" : "m-2 0h4"}`).join("");
const area = (axis, top, bottom) => runs(axis, top).map(run => `M${trace(axis, run, top)}L${trace(axis, run.toReversed(), bottom)}z`).join("");
