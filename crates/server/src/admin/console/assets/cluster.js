// The fourth page: members, databases, indexes, backups, settings and users.

import { role, serverName, snapshots } from "./overview.js";
import { shardTable, splitNotice } from "./shards.js";
import { bytes, command, count, empty, h, importNotice, notice, ownAddress, section, span, table } from "./view.js";

/** The step of a change of the members, by the member's role. */
const STEPS = {
  joining: "is joining and is receiving a copy of the data.",
  learner: "is a learner: it replicates the data, and becomes a voter when the cluster needs one.",
  "for-split": "is waiting for a split: it replicates the data, and will serve the new shard.",
  standby: "is a standby: it replicates the data for disaster recovery, and never votes.",
  leaving: "is leaving: it will be removed once it's no longer a voter.",
};

export function clusterPage({ session, overview, cluster, errors }) {
  return [
    h("div", h("h1", `Cluster ${session.cluster}`), importNotice(cluster), splitNotice({ overview })),
    h("div", shardTable({ session, overview })),
    h("div", overview ? [members(overview, session), databases(overview), indexes(overview), consistency(overview.consistency), backup(overview, ownAddress({ session, overview }))]
      : errors.overview && section("Members", null, empty(errors.overview.message))),
    cluster && [settings(cluster.settings), users(cluster.users)],
  ];
}

/** A link to another server's console, or null if that has none. */
export function consoleLink({ sample }, text) {
  return sample?.admin_address ? h("a", { href: `${location.protocol}//${sample.admin_address}/` }, text ?? sample.admin_address) : null;
}

function members({ members, feature_level }, session) {
  const row = member => [
    serverName(member), role(member), member.peer_address, member.id === session.server ? "this page" : consoleLink(member) ?? "none",
    member.sample?.disk_size_bytes ? bytes(member.sample.disk_free_bytes) : "–", member.sample?.version ?? "–",
  ];
  const columns = [["Server"], ["Role"], ["Peer address", "wide"], ["Console", "medium"], ["Free space", "number.wide"], ["Version", "number"]];
  const changing = members.filter(member => STEPS[member.role]);
  return section("Members", `feature level ${feature_level}`, table(columns, members.map(row)),
    changing.map(member => notice("past", `Server ${member.id} ${STEPS[member.role]}`)), snapshots(members));
}

function databases({ databases }) {
  const row = database => [
    h("b", `${database.number}`), database.eviction, count(database.keys), count(database.evicted_keys),
    database.is_full ? h("b.bad", `${bytes(database.bytes)} (full)`) : bytes(database.bytes), database.bytes_max ? bytes(database.bytes_max) : "none",
  ];
  const columns = [["Database"], ["Eviction", "medium"], ["Keys", "number.medium"], ["Evicted", "number.wide"], ["Size", "number"], ["Limit", "number"]];
  return section("Databases", ["limit one with ", h("code", "pontoon config dbN-bytes-max SIZE")],
    databases.length ? table(columns, databases.map(row)) : empty("All databases are empty."));
}

function indexes({ indexes }) {
  const state = ({ is_corrupt, is_blocked, backfill_percent }) => {
    if (is_corrupt) return h("b.bad", "corrupt");
    if (is_blocked) return h("b.bad", "document too large");
    return backfill_percent === null ? "ready" : `backfilling, ${backfill_percent}%`;
  };
  const row = index => [
    index.name, `${index.database}`, state(index), count(index.documents), h(index.failures ? "b.bad" : "span", count(index.failures)), bytes(index.bytes),
  ];
  const columns = [["Index", "data"], ["Database", "medium"], ["State"], ["Documents", "number"], ["Failures", "number.medium"], ["Size", "number.wide"]];
  return indexes.length ? section("Search indexes", ["inspect one with ", h("code", "FT.INFO NAME")], table(columns, indexes.map(row))) : null;
}

const nameServers = ids => `${ids.length > 1 ? "servers" : "server"} ${new Intl.ListFormat("en").format(ids.map(String))}`;

const consistency = (check) =>
  section("Consistency check", null, h("p", !check ? "The check needs pontoon upgrade." : [
    check.diverged.length ? `The data on ${nameServers(check.diverged)} differs. ` : "",
    check.schedule === "off" ? "The check is turned off. " : "",
    check.pass_age_s === null && check.schedule !== "off" ? "The first pass is in progress." : "",
    check.pass_age_s === null ? "" : `The last complete pass ended ${span(check.pass_age_s)} ago.`,
    check.absent.length ? ` It ran partly without ${nameServers(check.absent)}.` : "",
  ].join("")));

const backup = ({ backup_age_s, archive_lag_s }, address) =>
  section("Backup", null, h("div.backup",
    h("p", backup_age_s === null ? "The cluster has never been backed up." : `The last backup was made ${span(backup_age_s)} ago.`,
      archive_lag_s === null ? "" : archive_lag_s < 5 ? " The archive is up to date." : ` The archive is ${span(archive_lag_s)} behind.`),
    command(`pontoon backup pontoon.backup${address ? ` --servers ${address}` : ""}`)));

function settings(all) {
  const row = setting => [
    [h("code", setting.name), h("span.cause", setting.help.split("`").map((text, at) => (at % 2 ? h("code", text) : text)))],
    h(setting.value === setting.default ? "span" : "b.changed", setting.value || "none"), setting.default || "none",
  ];
  return section("Settings", all && ["change them with ", h("code", "pontoon config NAME VALUE")],
    all ? h("div.settings", table([["Setting", "rest"], ["Value", "number"], ["Default", "number.quiet"]], all.map(row))) : empty("You need permission to run CONFIG GET."));
}

function users(all) {
  const login = user => (!user.is_on ? "disabled" : user.has_password ? "password" : "no password");
  const row = user => [user.name, login(user), user.rules.join(" ")];
  return section("Users", all && ["change them with ", h("code", "ACL SETUSER")],
    all ? table([["User", "data.id"], ["Login", "id"], ["Permissions", "data.rest"]], all.map(row)) : empty("You need permission to run ACL LIST."));
}
