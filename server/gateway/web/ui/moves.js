// The card that shows what the cluster is changing by itself, and why.

import { isUnderReplicated } from "./cluster.js"
import { advice, card, commands, h, hint, link, pending } from "./dom.js"
import { may } from "./permissions.js"
import { count, list, sentence } from "./units.js"

const maxItems = 5

/** @type {(title: unknown, detail?: string, extra?: unknown) => HTMLElement} */
const item = (title, detail, extra) => h("li", {}, h("b", {}, title), detail && h("span", { class: "soft" }, advice(detail)), extra)

function underReplication({ nodes, shards }) {
  const affected = shards.filter(isUnderReplicated)
  if (affected.length === 0) return null
  const missing = new Set(affected.flatMap(x => x.replicas.filter(r => !r.role).map(r => r.node)))
  const unreachable = nodes.filter(n => !n.alive && missing.has(n.id)).map(n => n.id)
  return item(count(affected.length, "under-replicated shard"),
    unreachable.length > 0 ? `Bring ${list(unreachable)} back online to restore full replication.` : `Replicas are starting on ${list([...missing])}.`)
}

const movePhases = { begins: "starting", copies: "copying data", changes: "reconfiguring", waits: "waiting" }

function moveTitle(m) {
  const shard = m.shard ? "Shard " + m.shard : "Meta shard"
  if (m.to_shard) return `${shard}: move ${count(m.slots, "slot")} to shard ${m.to_shard}`
  if (m.from && m.to) return `${shard}: move replica from ${m.from} to ${m.to}`
  if (m.to) return `${shard}: add replica on ${m.to}`
  return m.from ? `${shard}: move replica off ${m.from}` : shard
}

function moveItem(m) {
  // Slots without a destination stand for load that the cluster cannot balance by itself.
  if (m.slots > 0 && !m.to_shard) return item(`Shard ${m.shard} is hot`, sentence(m.why))
  const phase = [movePhases[m.doing] ?? m.doing, m.why].filter(Boolean).join(": ")
  return item(moveTitle(m), [m.cause, phase].filter(Boolean).map(sentence).join(" "),
    m.of > 0 && h("progress", { max: m.of, value: m.copied, "aria-label": "Data copied" }))
}

/**
 * movesCard takes the cached request for /v1/plan.
 * @type {(kind: string, plan: { data?: object, error?: Error }, cluster: object) => HTMLElement}
 */
export function movesCard(kind, plan, cluster) {
  const { nodes = [], open = [], policy, shard_advice: shardAdvice } = plan.data ?? {}
  const noted = nodes.filter(n => n.note)
  const otherCauses = [...new Set(open.slice(maxItems).map(m => m.cause).filter(Boolean))]
  const items = [
    underReplication(cluster),
    open.slice(0, maxItems).map(moveItem),
    open.length > maxItems && item(count(open.length - maxItems, "more move"), otherCauses.map(sentence).join(" "), commands(["kvctl plan"])),
    shardAdvice && item("Number of shards", sentence(shardAdvice)),
    noted.slice(0, maxItems).map(n => item("Node " + n.id, sentence(n.note))),
    noted.length > maxItems && item(link("nodes", "", count(noted.length - maxItems, "more node"))),
    cluster.nodes.every(n => n.feature_level > cluster.feature_level) && item("Upgrade ready to finalize",
      "All nodes are running the new release. Finalizing enables its features and prevents a downgrade.", may("operate") && commands(["kvctl upgrade finish"])),
  ].flat().filter(Boolean)
  return card(kind + " moves", "Moves and replication", policy?.paused && "rebalancing paused",
    items.length > 0 && h("ol", {}, items),
    pending(plan) ?? (items.length === 0 && hint("No replica or slot moves are pending.")))
}
