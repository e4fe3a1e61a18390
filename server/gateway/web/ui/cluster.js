// Node states, shard states and totals. All pages derive them here, so that they agree.

import { fact, state } from "./dom.js"
import { bytes, count, sum, whole } from "./units.js"

/** @typedef {{ tone: "ok" | "info" | "warn" | "bad", label: string }} Status */

const memberships = { joining: "joining", drained: "drained", leaving: "being removed" }

/** @type {(node: object) => string | undefined} for a result of joinNodes that is not an ordinary member */
export const membershipOf = node => memberships[node.member?.state]

/** @returns {Status} */
export function nodeStatus(node) {
  const { tone, label } = nodeHealth(node), membership = membershipOf(node)
  if (!membership) return { tone, label }
  return tone === "ok" ? { tone: "info", label: membership } : { tone, label: `${label}, ${membership}` }
}

/** @returns {Status} */
function nodeHealth(node) {
  if (!node.alive) return { tone: "bad", label: "unreachable" }
  if (node.problem) return { tone: "warn", label: "not ready" }
  if (node.slow) return { tone: "warn", label: "slow disk" }
  return { tone: "ok", label: "ready" }
}

// The map learns of a handover only afterwards, so a shard that is receiving slots may have some already.
const hasSlots = shard => shard.slots > 0 || Boolean(shard.receiving)

// withSlots omits the shards that hold no keys, because they are new or about to be removed. Their state affects no request.
export const withSlots = shards => shards.filter(hasSlots)

/**
 * outageOf says how many shards are unavailable, if any are.
 * @type {(shards: object[]) => string | undefined}
 */
export function outageOf(shards) {
  const all = withSlots(shards), down = all.filter(x => !x.leader).length
  if (down === 0) return undefined
  return down === all.length ? "The cluster is unavailable." : `${whole(down)} of ${count(all.length, "shard")} ${down === 1 ? "is" : "are"} unavailable.`
}

/** @returns {Status} */
export function shardStatus(shard) {
  const { tone, label } = hasSlots(shard) ? shardHealth(shard) : { tone: "info", label: shard.leader ? "waiting for slots" : "starting" }
  if (!shard.leaving) return { tone, label }
  return ["ok", "info"].includes(tone) ? { tone: "info", label: "leaving" } : { tone, label: label + ", leaving" }
}

/** @returns {Status} */
function shardHealth(shard) {
  if (!shard.leader) return { tone: "bad", label: "unavailable" }
  if (shard.failed_calls) return { tone: "bad", label: "requests failing" }
  if (shard.slowest_call_ms) return { tone: "warn", label: "high latency" }
  if (isUnderReplicated(shard)) return { tone: "warn", label: "under-replicated" }
  return { tone: "ok", label: "healthy" }
}

/** @param {Status} status */
export const badge = status => state(status.tone, status.label)

const severity = { ok: 0, info: 1, warn: 2, bad: 3 }

/** @type {<T>(items: T[], statusOf: (item: T) => Status) => T[]} */
export const worstFirst = (items, statusOf) => items.toSorted((a, b) => severity[statusOf(b).tone] - severity[statusOf(a).tone])

export const isUnderReplicated = shard => hasSlots(shard) && shard.replicas.some(r => !r.role)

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

/**
 * isStarting reports whether a replica of a new shard does not exist yet, although its node is reachable.
 * @type {(shard: object, replica: object, nodes: object[]) => boolean}
 */
export const isStarting = (shard, replica, nodes) => !replica.role && !hasSlots(shard) && nodes.some(n => n.id === replica.node && n.alive)

export function readyNodes(nodes) {
  const ready = nodes.filter(n => n.alive && !n.problem).length
  return fact("Nodes ready", `${whole(ready)} of ${whole(nodes.length)}`, { tone: ready < nodes.length && "warn" })
}

export function availableShards(all) {
  const shards = withSlots(all), available = shards.filter(x => x.leader).length
  const note = all.length > shards.length && `${whole(all.length - shards.length)} more without slots`
  return fact("Shards available", `${whole(available)} of ${whole(shards.length)}`, { tone: available < shards.length && "bad", note })
}

// dataTotals counts available shards only, so the totals are lower bounds during an outage.
export function dataTotals(all, notes = {}) {
  const shards = withSlots(all), available = shards.filter(x => x.leader)
  const total = (field, format) => available.length === 0 ? null : (available.length < shards.length ? "≥ " : "") + format(sum(available.map(x => x[field])))
  return [fact("Keys", total("keys", whole), { note: notes.keys }), fact("Data size", total("bytes_in_use", bytes), { note: notes.size })]
}
