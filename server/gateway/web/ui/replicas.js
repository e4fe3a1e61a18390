// The overview's map of nodes and shards.

import { badge, isStarting, nodeStatus, shardStatus, worstFirst } from "./cluster.js"
import { card, h, link, s, state } from "./dom.js"
import { latency, percent, whole } from "./units.js"

// Beyond these limits, tiles replace the matrix.
const maxColumns = 24, maxRows = 12
// With more columns than this, the matrix takes the full width instead of two thirds of it.
const maxNarrowColumns = 12
const maxNodeTiles = 48

export const replicaMap = (nodes, shards) => nodes.length <= maxRows && shards.length <= maxColumns ? matrix(nodes, shards) : tiles(nodes, shards)

const symbols = {
  leader: () => s("rect", { x: 2, y: 2, width: 16, height: 16, rx: 4, class: "full" }),
  follower: () => s("rect", { x: 3, y: 3, width: 14, height: 14, rx: 3.5, class: "hollow" }),
  learner: () => s("rect", { x: 3, y: 3, width: 14, height: 14, rx: 3.5, class: "hollow dashed" }),
  starting: () => s("circle", { cx: 10, cy: 10, r: 6.5, class: "hollow dashed" }),
  "replica unreachable": () => s("path", { d: "M4.5 4.5l11 11M15.5 4.5l-11 11", class: "lost" }),
}
const symbol = role => s("svg", { class: "replica", viewBox: "0 0 20 20", role: "img", "aria-label": role }, s("title", {}, role), symbols[role]())

function roleOf(shard, member) {
  const node = member.id
  const r = shard.replicas.find(r => r.node === node) ?? shard.copies.find(r => r.node === node)
  if (!r) return null
  if (!r.role) return isStarting(shard, r, [member]) ? "starting" : "replica unreachable"
  if (shard.leader === node) return "leader"
  return shard.copies.includes(r) ? "learner" : "follower"
}

function matrix(nodes, shards) {
  const metric = (value, format) => h("td", { class: "number extra" }, value == null ? "–" : format(value))
  const replica = role => h("td", { class: "shard" }, role ? symbol(role) : h("span", { class: "soft", "aria-hidden": true }, "·"))
  const rows = nodes.map(n => h("tr", {},
    h("th", { scope: "row" }, link("nodes", n.id), n.member?.zone && h("span", { class: "soft extra" }, " " + n.member.zone)),
    h("td", {}, badge(nodeStatus(n))),
    shards.map(x => replica(roleOf(x, n))),
    metric(n.metrics?.cpu, percent), metric(n.metrics?.disk_share, percent), metric(n.metrics?.slow_sync_ms, latency)))
  const roles = new Set(nodes.flatMap(n => shards.map(x => roleOf(x, n))))
  return card(shards.length > maxNarrowColumns ? "all" : "major", "Replica placement", "one column per shard",
    h("div", { class: "wide" }, h("table", { class: "grid" },
      h("thead", {}, h("tr", {}, h("th", { scope: "col" }, "Node"), h("th", { scope: "col" }, "Status"),
        shards.map(x => h("th", { scope: "col", class: x.leaving ? "shard leaving" : "shard", title: `Shard ${x.id}: ${shardStatus(x).label}` }, String(x.id))),
        ["CPU", "Disk used", "fsync"].map(title => h("th", { scope: "col", class: "number extra" }, title)))),
      h("tbody", {}, rows))),
    h("p", { class: "key soft" }, Object.keys(symbols).filter(role => roles.has(role)).map(role => h("span", {}, symbol(role), role))))
}

// tally returns a heading with the number of items in each state. It doubles as the legend of the tiles.
function tally(title, statuses) {
  const groups = Map.groupBy(worstFirst(statuses, status => status), status => status.label)
  return h("p", { class: "key" }, h("a", { href: "#/" + title.toLowerCase() }, title),
    [...groups].map(([label, group]) => state(group[0].tone, `${whole(group.length)} ${label}`)))
}

function tiles(nodes, shards) {
  const nodeTile = n => h("span", { title: `${n.id}: ${nodeStatus(n).label}` }, state(nodeStatus(n).tone, link("nodes", n.id)))
  // Hundreds of tab stops would trap keyboard users, who get the same information on the Shards page.
  const shardTile = x => h("a", { class: shardStatus(x).tone, href: "#/shards/" + x.id, title: `Shard ${x.id}: ${shardStatus(x).label}`, tabindex: -1 })
  return card("major", "Nodes and shards", null,
    tally("Nodes", nodes.map(nodeStatus)),
    h("div", { class: "node-tiles" }, worstFirst(nodes, nodeStatus).slice(0, maxNodeTiles).map(nodeTile),
      nodes.length > maxNodeTiles && h("a", { href: "#/nodes" }, `${whole(nodes.length - maxNodeTiles)} more`)),
    tally("Shards", shards.map(shardStatus)),
    h("div", { class: "shard-tiles", "aria-hidden": true }, shards.map(shardTile)))
}
