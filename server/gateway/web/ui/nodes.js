import { cachedGet, get } from "./api.js"
import { requestCharts, resourceCharts } from "./charts.js"
import { badge, joinNodes, nodeStatus, readyNodes, worstFirst } from "./cluster.js"
import { advice, card, commandCard, fact, h, hint, link, pending, totals } from "./dom.js"
import { memoryCard } from "./memory.js"
import { may } from "./permissions.js"
import { number, table, tableCard, text } from "./table.js"
import { bytes, latency, list, percent, sentence, span, sum, whole } from "./units.js"

const nodeTable = tableCard({ kind: "all", title: "Nodes", matchesWords: true, columns: [
  text("Node", n => n.id, id => h("b", {}, link("nodes", id))),
  text("Status", n => nodeStatus(n).label, (_, n) => badge(nodeStatus(n))),
  text("Zone", n => n.member?.zone),
  text("Address", n => n.client_addr, address => h("code", { class: "clipped", title: address }, address)),
  text("Version", n => n.version),
  number("Replicas", n => n.member?.data_replicas, (have, n) => link("shards", n.id, have < n.member.data_wanted ? `${have} of ${n.member.data_wanted}` : whole(have))),
  number("Leaders", n => n.member?.data_leads),
  number("Size on disk", n => n.member?.bytes || null, bytes),
  number("CPU", n => n.metrics?.cpu, percent),
  number("RSS", n => n.metrics?.memory_bytes || null, bytes),
  number("Disk used", n => n.metrics?.disk_share, percent),
  number("fsync", n => n.metrics?.slow_sync_ms, latency),
] })

const noticesOf = n => [n.downtime && `unreachable for ${n.downtime.at_least ? "at least " : ""}${span(n.downtime.ms)}`,
  n.alive && n.problem, n.member?.note, ...n.warnings ?? []]
  .filter(Boolean).flatMap(notice => notice.split("\n"))

// noticesCard has one row per notice, however many nodes report it.
function noticesCard(nodes) {
  const byText = Map.groupBy(nodes.flatMap(n => noticesOf(n).map(notice => ({ id: n.id, notice }))), row => row.notice)
  return byText.size > 0 && card("all", "Notices", null, table([
    text("Nodes", ([, rows]) => list(rows.map(row => row.id)), (ids, [, rows]) => h("b", { class: "name", title: rows.map(row => row.id).join(" ") }, ids)),
    text("Details", ([notice]) => sentence(notice), details => h("span", { class: "wrap" }, advice(details))),
  ], [...byText]))
}

const charts = [...requestCharts(), ...resourceCharts()]

// chartsOf loads the time series of one node only, so its cost does not grow with the cluster.
async function chartsOf(node) {
  const samples = await cachedGet("samples?node=" + encodeURIComponent(node.id))
  if (!samples.data) return card("all", "Metrics", null, pending(samples))
  if (samples.data.nodes.some(n => n.id === node.id && n.problem)) return card("all", "Metrics", null, hint(`Metrics from ${node.id} are missing: the node is unreachable.`))
  charts.forEach(c => c.update(samples.data))
  return charts
}

export async function draw(query, signal) {
  const [cluster, plan, samples] = await Promise.all([get("cluster", {}, signal), cachedGet("plan"), cachedGet("samples", 5000)])
  const nodes = joinNodes(cluster, plan.data, samples.data)
  const members = plan.data?.nodes
  const selected = nodes.find(n => n.id === query), shown = selected ? [selected] : nodes
  return [
    selected && h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("nodes", "", "All nodes"), " › ", h("b", {}, selected.id)),
    totals(readyNodes(nodes),
      fact("Replicas", members && whole(sum(members.map(m => m.data_replicas)))),
      fact("Size on disk (all replicas)", members && bytes(sum(members.map(m => m.bytes)))),
      fact("Feature level", cluster.feature_level)),
    noticesCard(shown),
    nodeTable(worstFirst(shown, nodeStatus), selected ? "" : query,
      h("p", { class: "pager soft" }, "CPU and fsync are 10 s averages.", !selected && " Select a node to see its charts.")),
    selected && await chartsOf(selected),
    memoryCard(shown, samples),
    may("operate") && commandCard("all", {
      "Drain a node for maintenance": "kvctl node drain NODE",
      "Decommission a node": "kvctl node remove NODE",
      "Return a node to service": "kvctl node keep NODE",
    }),
  ]
}
