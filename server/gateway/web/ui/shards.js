import { cachedGet, get } from "./api.js"
import { availableShards, badge, dataTotals, isStarting, isUnderReplicated, shardStatus, worstFirst } from "./cluster.js"
import { card, commandCard, fact, h, hint, link, name, pending, totals } from "./dom.js"
import { movesCard } from "./moves.js"
import { keyOf } from "./names.js"
import { may } from "./permissions.js"
import { number, tableCard, text } from "./table.js"
import { bytes, latency, list, percent, short, whole } from "./units.js"

function replicasOf(shard, nodes) {
  const voters = shard.replicas.map(r => r.role ? r.node : `${r.node} (${isStarting(shard, r, nodes) ? "starting" : "unreachable"})`)
  return [...voters.sort(), ...shard.copies.map(r => r.node + " (learner)")].join(", ")
}

// maxLag returns how many log entries the slowest reachable voter has yet to apply.
const maxLag = shard => Math.max(0, ...shard.replicas.filter(r => r.role).map(r => shard.applied - r.applied))
const ifAvailable = value => shard => shard.leader ? value(shard) : null

const shardTable = tableCard({ kind: "all", title: "Shards", matchesWords: true, columns: [
  text("Shard", x => x.id, id => h("b", {}, id)),
  text("Status", x => shardStatus(x).label, (_, x) => badge(shardStatus(x))),
  text("Leader", x => x.leader),
  text("Replicas", x => x.placement, replicas => h("span", { class: "wrap" }, replicas)),
  number("Lag (entries)", ifAvailable(maxLag)),
  number("Slots", x => x.slots),
  number("Keys", ifAvailable(x => x.keys)),
  number("Data size", ifAvailable(x => x.bytes_in_use), bytes),
] })

export async function draw(query, signal) {
  const [cluster, plan, top] = await Promise.all([get("cluster", {}, signal), cachedGet("plan"), may("operate") && cachedGet("top")])
  const shards = cluster.shards.map(x => ({ ...x, placement: replicasOf(x, cluster.nodes) }))
  const underReplicated = shards.filter(isUnderReplicated).length
  return [
    totals(availableShards(shards), fact("Under-replicated", whole(underReplicated), { tone: underReplicated > 0 && "warn" }), dataTotals(shards)),
    shardTable(worstFirst(shards, shardStatus), query),
    movesCard("all", plan, cluster),
    top ? traffic(top) : card("all", "Traffic", null, hint("Hot keys, hot prefixes and in-flight requests require the operate permission.")),
    commandCard("all", {
      "List shards": "kvctl shard list",
      "Show pending moves": "kvctl plan",
      ...may("operate") && { "Rebalance shards": "kvctl rebalance --help", "Monitor requests": "kvctl top" },
    }),
  ]
}

/** @type {(top: { data?: object, error?: Error }) => HTMLElement | HTMLElement[]} */
function traffic(top) {
  if (!top.data) return card("all", "Traffic", null, pending(top))
  const { calls_per_second, keys, prefixes, under_way, problems = [] } = top.data
  const footer = text => h("p", { class: "pager soft" }, text, problems.length > 0 && ` The requests at ${list(problems.map(p => p.node))} are missing.`)
  return [
    hotKeys(keys, "", footer("These keys each get at least 5% of all requests. Keys that you may not read are omitted.")),
    hotPrefixes(prefixes, "", footer(`${short(calls_per_second)} requests/s in total. Rates are estimates, averaged over the last 10 s.`)),
    inFlight(under_way, "", footer("Each node reports its 100 oldest requests.")),
  ]
}

const loadColumns = [
  text("Top client", p => p.user),
  number("Requests/s", p => p.calls_per_second, short),
  number("Share", p => p.share, percent),
  number("Throughput", p => p.bytes_per_second, n => bytes(n) + "/s"),
]
const hotKeys = tableCard({ kind: "all", title: "Hot keys", empty: "No hot keys.", columns: [
  text("Key", keyOf, key => h("b", { class: "name", title: key }, link("keys", key))), ...loadColumns,
] })
const hotPrefixes = tableCard({ kind: "all", title: "Hot prefixes", empty: "No recent requests.", columns: [
  text("Prefix", p => p.prefix ?? "(other)", name), ...loadColumns,
] })

const waitingFor = r => ({
  turn: "conflicting transaction", queue: "write queue", log: `disk on ${r.node}`, apply: "state machine", prepare: "other shards",
  followers: { disk: `disk on ${r.follower}`, network: `network to ${r.follower}` }[r.follower_at] ?? (r.follower || "followers"),
  admission: `admission limit on ${r.node}`, node: "local processing",
})[r.at] ?? r.at

const inFlight = tableCard({ kind: "all", title: "In-flight requests", empty: "No requests in flight.", columns: [
  text("Operation", r => r.op),
  text("Key", r => r.key, name),
  text("Client", r => r.user),
  text("Node", r => r.node),
  text("Waiting for", waitingFor),
  number("Elapsed", r => r.ms, latency),
] })
