// The second page: which requests are slow, and why?

import { shardNotice } from "./shards.js";
import { bar, command, count, empty, h, legend, micros, notice, ownAddress, percent, problemList, rate, section, span, table, withSpaces } from "./view.js";

/** The stages of a request in their order, with their labels. */
const STAGES = {
  queue: "queue", election: "no leader", fsync: "own fsync", replication: "other servers",
  apply: "apply", disk: "cold data", execution: "execution", cpu: "CPU",
};

/** The page shows this many of the slowest requests. `pontoon slow --slowest` has more. */
const SLOWEST_MAX = 5;

export function slowPage({ session, overview, slow, errors }) {
  return [
    h("div", h("h1", "Problems and slow requests"), shardNotice({ session, overview }, "problems and requests")),
    overview && doctor(overview),
    overview && typicalWrite(overview.points),
    slow ? [load(slow), slowest(slow), newest(slow, ownAddress({ session, overview })), commands(slow.commands)] : errors.slow && notice("warning", errors.slow.message),
  ];
}

const doctor = ({ problems, points, now_ms }) =>
  section("Doctor", `the last ${span((now_ms - (points[0]?.at_ms ?? now_ms)) / 1000)}`,
    problems.length ? problemList(problems) : notice("good", "No problems with disks, links, memory, CPUs or clocks."));

function typicalWrite(points) {
  const entries = points.slice(-60).map(point => point.entry_us).filter(Boolean);
  const median = at => entries.map(entry => entry[at]).sort((one, two) => one - two)[entries.length >> 1];
  const parts = ["fsync", "replication", "apply"].map((stage, at) => [stage, median(at)]);
  return section("Stages of a write", "on the leader, median of the last minute", entries.length
    ? h("div.stages", bar(parts), legend(parts.map(([stage, us]) => [stage, STAGES[stage], micros(us)])))
    : empty("There were no writes in the last minute."));
}

/** Latency can't tell who causes load, because the victims wait just as long. So this ranks by execution time. */
function load({ load: { users, databases }, load_seconds, hides_users }) {
  const time = ({ apply_us, read_us }) => apply_us + read_us;
  const seconds = Math.max(load_seconds, 1);
  const share = us => (us ? percent(us / seconds / 1e6).replace("less than ", "< ") : "–");
  const whole = Object.values(databases).reduce((sum, usage) => sum + time(usage), 0);
  const row = ([name, usage]) => [
    name, rate(usage.requests / seconds), share(usage.apply_us), share(usage.read_us),
    bar([["apply", usage.apply_us], ["execution", usage.read_us]], whole),
  ];
  const ranking = (title, usages) => h("div.scrolls", { tabindex: 0, role: "group", "aria-label": `Load by ${title.toLowerCase()}` },
    table([[title, "data.rest"], ["Requests/s", "number"], ["Apply", "number"], ["Read", "number"], ["Share", "share.wide"]],
      Object.entries(usages).sort(([, one], [, two]) => time(two) - time(one) || two.requests - one.requests).map(row)));
  if (Object.keys(databases).length === 0) return section("Load", null, empty("There were no requests in the last minute."));
  return section("Load", `in the last ${span(seconds)}`,
    h("div.halves", ranking("User", users), ranking("Database", databases)),
    h("p.cause", "Apply and Read are execution time, in percent of one thread. All writes share a single apply thread."),
    hides_users && empty("To see other users, you need permission to run ACL USERS."));
}

const slowest = ({ slowest }) =>
  slowest.length > 0 && requestSection("Slowest requests", "in the last 15 minutes", slowest.slice(0, SLOWEST_MAX));

const newest = ({ requests, silent }, address) =>
  requestSection("Slow requests", "on all servers, newest first", requests,
    h("div", silent.length > 0 && notice("warning", `No response from ${silent.length > 1 ? "servers" : "server"} ${silent.join(", ")}, so some requests may be missing.`),
      requests.some(request => !request.arguments) && empty("To see arguments, you need permission to read all keys and run SLOWLOG GET.")),
    requests.length === 0 && [empty("No slow requests. To lower this server's threshold to 2 ms, run:"),
      command(`pontoon cli --direct ${address ? `--servers ${address} ` : ""}CONFIG SET slowlog-log-slower-than 2000`)]);

const argument = (text, isScript) => [" ", isScript ? h("span.quiet", text) : withSpaces(text)];

/** Servers of earlier versions report neither the user nor the database. */
const origin = ({ user, database }) => [user !== null && [" · user ", h("code", user)], database !== null && ` · database ${database}`];

function requestSection(title, subtitle, requests, ...notes) {
  const stages = Object.keys(STAGES).filter(stage => requests.some(request => request.stages_us[stage]));
  const row = request => [
    micros(request.time_us),
    [h("code.request", h("b", request.command), request.arguments?.map((text, at) => argument(text, at === 0 && request.command.startsWith("EVAL")))),
      h("span.cause", `${micros(request.cause_us)} ${request.cause}`, origin(request))],
    bar(stages.map(stage => [stage, request.stages_us[stage] ?? 0])),
    `${request.server}`,
    `${span(request.age_ms / 1000)} ago`,
  ];
  const columns = [["Time", "number.first"], ["Request and cause", "rest"], ["Stages", "graph.medium"], ["Server", "number.wide"], ["When", "number.medium"]];
  return h("section",
    h("div.heading", h("h2", title), h("p", subtitle), h("div.medium", legend(stages.map(stage => [stage, STAGES[stage]])))),
    notes,
    requests.length > 0 && h("div.scrolls", { tabindex: 0, role: "group", "aria-label": title }, table(columns, requests.map(row))));
}

function commands(all) {
  const sorted = Object.entries(all).sort(([, one], [, two]) => two[1] - one[1]);
  const total = sorted.reduce((sum, [, [, us]]) => sum + us, 0);
  const row = ([name, [calls, us]]) => [
    h("code", h("b", name.toUpperCase().replace("|", " "))), count(calls), micros(us / calls),
    `${Math.round((100 * us) / total)}%`, bar([["writes", us]], total),
  ];
  const columns = [["Command"], ["Calls", "number"], ["Mean", "number"], ["Share", "number"], ["Share of total time", "graph.medium"]];
  return section("Commands that take the most time", "since the servers started",
    sorted.length ? table(columns, sorted.slice(0, 10).map(row)) : empty("No requests yet."));
}
