import { cachedGet, get } from "./api.js"
import { badge, joinNodes, nodeStatus, readyNodes, worstFirst } from "./cluster.js"
import { card, commandCard, fact, h, link, name, totals } from "./dom.js"
import { memoryCard } from "./memory.js"
import { number, table, tableCard, text } from "./table.js"
import { bytes, latency, percent, sentence, span, sum, whole } from "./units.js"

export const refreshes = true

const membership = { joining: "joining", drained: "drained", leaving: "decommissioning" }

const nodeTable = tableCard({ kind: "all", title: "Nodes", columns: [
  text("Node", n => n.id, id => h("b", {}, id)),
  text("Status", n => nodeStatus(n).label, (_, n) => badge(nodeStatus(n))),
  text("Membership", n => membership[n.member?.state]),
  text("Zone", n => n.member?.zone),
  text("Address", n => n.client_addr, address => h("code", { class: "clipped", title: address }, address)),
  text("Version", n => n.version),
  number("Replicas", n => n.member?.data_replicas, (have, n) => link("shards", n.id, have < n.member.data_wanted ? `${have} of ${n.member.data_wanted}` : whole(have))),
  number("Leaders", n => n.member?.data_leads),
  number("Size on disk", n => n.member?.bytes, bytes),
  number("CPU", n => n.metrics?.cpu, percent),
  number("RSS", n => n.metrics?.memory_bytes || null, bytes),
  number("Disk used", n => n.metrics?.disk_share, percent),
  number("fsync", n => n.metrics?.slow_sync_ms, latency),
] })

const noticesOf = n => [!n.alive && n.member?.state === "silent" && "unreachable for " + span(n.member.heard_ms), n.alive && n.problem, n.member?.note, ...n.warnings ?? []]
  .filter(Boolean).map(sentence).join(" ")

export async function draw(query, signal) {
  const [cluster, plan, samples] = await Promise.all([get("cluster", {}, signal), cachedGet("plan"), cachedGet("samples", 10_000)])
  const nodes = joinNodes(cluster, plan.data, samples.data)
  const members = plan.data?.nodes
  const selected = nodes.filter(n => n.id === query), withNotices = nodes.filter(noticesOf)
  return [
    totals(readyNodes(nodes),
      fact("Replicas", members && whole(sum(members.map(m => m.data_replicas)))),
      fact("Size on disk (all replicas)", members && bytes(sum(members.map(m => m.bytes)))),
      fact("Feature level", cluster.feature_level)),
    withNotices.length > 0 && card("all", "Notices", null, table([text("Node", n => n.id, name), text("Details", noticesOf, t => h("span", { class: "wrap" }, t))], withNotices)),
    nodeTable(worstFirst(nodes, nodeStatus), query),
    memoryCard(selected.length > 0 ? selected : nodes, samples),
    commandCard("all", {
      "Drain a node for maintenance": "kvctl node drain NODE",
      "Decommission a node": "kvctl node remove NODE",
      "Return a node to service": "kvctl node keep NODE",
    }),
  ]
}
