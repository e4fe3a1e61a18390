// Node states, shard states and totals. All pages derive them here, so that they agree.

import { fact, state } from "./dom.js"
import { bytes, sum, whole } from "./units.js"

/** @typedef {{ tone: "ok" | "warn" | "bad", label: string }} Status */

/** @returns {Status} */
export function nodeStatus(node) {
  if (!node.alive) return { tone: "bad", label: "unreachable" }
  if (node.problem) return { tone: "warn", label: "not ready" }
  if (node.slow) return { tone: "warn", label: "slow disk" }
  return { tone: "ok", label: "ready" }
}

/** @returns {Status} */
export function shardStatus(shard) {
  if (!shard.leader) return { tone: "bad", label: "unavailable" }
  if (shard.failed_calls) return { tone: "bad", label: "requests failing" }
  if (shard.slowest_call_ms) return { tone: "warn", label: "high latency" }
  if (isUnderReplicated(shard)) return { tone: "warn", label: "under-replicated" }
  return { tone: "ok", label: "healthy" }
}

/** @param {Status} status */
export const badge = status => state(status.tone, status.label)

const severity = { ok: 0, warn: 1, bad: 2 }

/** @type {<T>(items: T[], statusOf: (item: T) => Status) => T[]} */
export const worstFirst = (items, statusOf) => items.toSorted((a, b) => severity[statusOf(b).tone] - severity[statusOf(a).tone])

export const isUnderReplicated = shard => shard.replicas.some(r => !r.role)

// failuresLeft returns how many more replicas a shard can lose and keep its quorum, or -1 if it has no leader.
export function failuresLeft(shard) {
  const reachable = shard.replicas.filter(r => r.role).length
  return shard.leader ? reachable - (Math.floor(shard.replicas.length / 2) + 1) : -1
}

// joinNodes adds to each node its entries in /v1/plan (member) and /v1/samples (downtime and metrics), where available.
export const joinNodes = (cluster, plan, samples) => cluster.nodes.map(n => ({
  ...n,
  member: plan?.nodes.find(m => m.id === n.id),
  downtime: n.alive ? null : samples?.nodes.find(m => m.id === n.id)?.unreachable,
  metrics: samples?.nodes.find(m => m.id === n.id && n.alive && !m.problem && m.reach_ms > 0),
})).sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }))

export function readyNodes(nodes) {
  const ready = nodes.filter(n => n.alive && !n.problem).length
  return fact("Nodes ready", `${whole(ready)} of ${whole(nodes.length)}`, { tone: ready < nodes.length && "warn" })
}

export function availableShards(shards) {
  const available = shards.filter(x => x.leader).length
  return fact("Shards available", `${whole(available)} of ${whole(shards.length)}`, { tone: available < shards.length && "bad" })
}

// dataTotals counts available shards only, so the totals are lower bounds during an outage.
export function dataTotals(shards, notes = {}) {
  const available = shards.filter(x => x.leader)
  const total = (field, format) => available.length === 0 ? null : (available.length < shards.length ? "≥ " : "") + format(sum(available.map(x => x[field])))
  return [fact("Keys", total("keys", whole), { note: notes.keys }), fact("Data size", total("bytes_in_use", bytes), { note: notes.size })]
}
