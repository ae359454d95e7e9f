// Shard navigation. Every page shows only this server's shard, and links to the other shards.

import { h, notice, section, table } from "./view.js";

const port = address => +address.slice(address.lastIndexOf(":") + 1);

/** Shards don't know each other's admin ports. So the link assumes the same distance from the client port as here. */
function link(address, { overview, session }) {
  const own = overview.members.find(({ id }) => id === session.server)?.sample;
  if (!own?.admin_address) return address;
  const host = address.slice(0, address.lastIndexOf(":"));
  return h("a", { href: `${location.protocol}//${host}:${port(address) + port(own.admin_address) - port(own.address)}/${location.hash}` }, address);
}

export function shardTable(state) {
  const { own, all } = state.overview?.shards ?? { all: [] };
  const consoles = ({ id, servers }) => id === own ? "this page"
    : servers.length ? servers.map(address => [link(address, state), " "]) : ["unknown: run ", h("code", "pontoon meet")];
  return all.length > 1 && section("Shards", [h("code", "pontoon status"), " shows the health of every shard"],
    table([["Shard", "number.first"], ["Slots", "id"], ["Pinned databases", "id.medium"], ["Consoles", "rest"]],
      all.map(shard => [`${shard.id}`, shard.slots, shard.pinned.join(", ") || "none", consoles(shard)])));
}

/** Says that a page has only the `subject` of one shard. */
export function shardNotice({ session: { shard }, overview }, subject) {
  return shard && notice("past", `These are only the ${subject} of shard ${shard.id}, which owns slots ${shard.slots}. `,
    overview?.shards ? h("a", { href: "#cluster" }, `All ${overview.shards.all.length} shards`) : "The other shards have their own consoles.");
}

export function splitNotice({ overview }) {
  const split = overview?.shards?.split;
  return split && notice("past", `This shard is being split at slot ${split.at}: ${split.phase === "cut" ? "writes are paused briefly" : "the new servers are copying its data"}.`);
}
