import { cachedGet, get } from "./api.js"
import { requestCharts } from "./charts.js"
import { availableShards, dataTotals, failuresLeft, isUnderReplicated, joinNodes, readyNodes } from "./cluster.js"
import { card, commands, fact, h, hint, link, pending, totals } from "./dom.js"
import { findingView } from "./findings.js"
import { noteNodes } from "./othernodes.js"
import { may } from "./permissions.js"
import { replicaMap } from "./replicas.js"
import { count, dateTime, latency, latest, list, rate, sentence, span, whole } from "./units.js"

const highLatencyMS = 1000
const maxItems = 5

const charts = requestCharts()

let hour // the latest response from /v1/samples

export async function draw(_, signal) {
  const [{ cluster, findings, notices }, samples, plan, archives] = await Promise.all([
    get("findings", {}, signal), cachedGet("samples"), cachedGet("plan"), cachedGet("archives", 5000),
  ])
  hour = samples.data
  if (hour) charts.forEach(c => c.update(hour))
  const { nodes, shards } = cluster
  noteNodes(nodes)
  return [
    verdict(cluster, findings, notices),
    totals(readyNodes(nodes), availableShards(shards), faultTolerance(shards), dataTotals(shards), latencyFact(shards), lastBackup(archives.data)),
    replicaMap(joinNodes(cluster, plan.data, hour), shards), activity(plan, cluster),
    hour ? [charts, missingMetrics(cluster)] : card("all", "Metrics", null, pending(samples)),
  ]
}

const current = name => hour ? latest(hour.figures[name]) : null
const samplePeriod = () => span(hour.every_ms)
const isAtRisk = shard => failuresLeft(shard) === 0 && shard.replicas.length > 1
const maxLatency = shards => Math.max(...shards.map(x => x.slowest_call_ms ?? 0))
const are = n => n === 1 ? "is" : "are"

// headline summarizes the cluster by its worst problem. Only this function decides the overall status, so that the page
// cannot contradict itself.
function headline({ nodes, shards, healthy }, findings) {
  const named = some => some.length === shards.length ? "all shards" : (some.length === 1 ? "shard " : "shards ") + list(some.map(x => x.id))
  const leaderless = shards.filter(x => !x.leader).length, failing = shards.filter(x => x.failed_calls), slow = shards.filter(x => x.slowest_call_ms)
  if (leaderless === shards.length) return ["bad", "The cluster is unavailable."]
  if (leaderless > 0) return ["bad", `${whole(leaderless)} of ${count(shards.length, "shard")} ${are(leaderless)} unavailable.`]
  if (failing.length > 0) return ["bad", `Requests to ${named(failing)} are failing.`]
  if (slow.length > 0) return ["warn", `Requests to ${named(slow)} are taking up to ${latency(maxLatency(slow))}.`]
  if (current("failed") > 0) return ["warn", `Requests failed at a rate of ${rate(current("failed"))} in the latest ${samplePeriod()} sample.`]
  if (current("slow_ms") >= highLatencyMS) return ["warn", `Latency is high: p99 was ${latency(current("slow_ms"))} in the latest ${samplePeriod()} sample.`]

  const but = problem => `All shards are available, but ${problem}.`
  const slowNodes = nodes.filter(n => n.slow).map(n => n.id), atRisk = shards.filter(isAtRisk).length
  if (nodes.some(n => !n.alive) || (!healthy && slowNodes.length === 0)) {
    if (atRisk === 0) return ["warn", but("the cluster is degraded")]
    return ["warn", but(`${atRisk === shards.length ? "they" : whole(atRisk)} cannot tolerate another failure`)]
  }
  if (slowNodes.length > 0) return ["warn", but(`${list(slowNodes)} ${are(slowNodes.length)} slow`)]
  if (findings.length > 0) return [findings.some(f => f.critical) ? "bad" : "warn", but(count(findings.length, "alert needs", "alerts need") + " attention")]
  return ["ok", "The cluster is healthy."]
}

// The duration of an outage appears only in its alert. /v1/samples is polled separately, and would show a different one.
function verdict(cluster, findings, notices) {
  const [tone, title] = headline(cluster, findings)
  const lines = cluster.nodes.filter(n => !n.alive || n.problem)
    .map(n => h("p", {}, "Node ", link("nodes", n.id), n.alive ? ` is not ready: ${n.problem}.` : " is unreachable."))
  return h("section", { class: "card verdict " + tone, "data-key": "verdict" },
    h("h1", { "aria-live": "polite" }, title),
    folded("nodes", lines), folded("notices", notices.map(text => h("p", { class: "soft" }, text))),
    findings.length > 0 && h("div", { class: "findings", "data-key": "findings" }, findings.map(findingView)))
}

/**
 * folded shows the first lines of a long list, and the others on request.
 * @type {(key: string, lines: HTMLElement[]) => HTMLElement[]}
 */
const folded = (key, lines) => lines.length <= maxItems ? lines
  : [...lines.slice(0, maxItems - 1), h("details", { "data-key": key }, h("summary", {}, `${whole(lines.length - maxItems + 1)} more`), lines.slice(maxItems - 1))]

function faultTolerance(shards) {
  const left = Math.min(...shards.map(failuresLeft))
  return fact("Fault tolerance", left > 0 ? count(left, "node") : "None", { tone: (left < 0 || shards.some(isAtRisk)) && "warn" })
}

function latencyFact(shards) {
  if (maxLatency(shards) > 0) return fact("Max latency", latency(maxLatency(shards)), { tone: "warn", note: "last 10 s" })
  const p99 = current("slow_ms")
  return fact("p99 latency", p99 == null ? null : latency(p99), { tone: p99 >= highLatencyMS && "warn", note: p99 != null && `latest ${samplePeriod()} sample` })
}

function lastBackup(response) {
  if (!response) return fact("Last backup", null)
  const [newest] = response.archives.filter(a => a.until).sort((a, b) => a.age_ms - b.age_ms)
  if (!newest) return fact("Last backup", "None")
  return fact("Last backup", span(newest.age_ms) + " ago", { note: newest.drilled ? "tested " + dateTime(newest.drilled) : "restore not tested" })
}

const item = (title, detail, extra) => h("li", {}, h("b", {}, title), h("span", { class: "soft" }, detail), extra)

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

function activity(plan, cluster) {
  const { nodes = [], open = [], policy } = plan.data ?? {}
  const noted = nodes.filter(n => n.note)
  const items = [
    underReplication(cluster),
    open.slice(0, maxItems).map(m => item(moveTitle(m), sentence([movePhases[m.doing] ?? m.doing, m.why].filter(Boolean).join(": ")),
      m.of > 0 && h("progress", { max: m.of, value: m.copied, "aria-label": "Data copied" }))),
    open.length > maxItems && item(count(open.length - maxItems, "more move"), null, commands(["kvctl plan"])),
    noted.slice(0, maxItems).map(n => item("Node " + n.id, sentence(n.note))),
    noted.length > maxItems && item(link("nodes", "", count(noted.length - maxItems, "more node"))),
    cluster.nodes.every(n => n.feature_level > cluster.feature_level) && item("Upgrade ready to finalize",
      "All nodes are running the new release. Finalizing enables its features and prevents a downgrade.", may("operate") && commands(["kvctl upgrade finish"])),
  ].flat().filter(Boolean)
  return card("minor", "Replication status", policy?.paused && "rebalancing paused",
    items.length > 0 && h("ol", {}, items),
    pending(plan) ?? (items.length === 0 && hint("No replica or slot moves are pending.")))
}

// missingMetrics names the nodes that the charts do not fully cover.
function missingMetrics(cluster) {
  const longest = Math.max(...hour.nodes.map(n => n.reach_ms))
  const unreachable = hour.nodes.filter(n => n.problem && cluster.nodes.some(c => c.id === n.id && !c.alive)).map(n => n.id)
  const restarted = hour.nodes.filter(n => !n.problem && n.reach_ms < longest - 2 * hour.every_ms).map(n => n.id)
  const notes = [
    unreachable.length > 0 && `Metrics from ${list(unreachable)} are missing: the ${unreachable.length === 1 ? "node is" : "nodes are"} unreachable.`,
    restarted.length > 0 && `Metrics from ${list(restarted)} only go back to ${restarted.length === 1 ? "its" : "their"} last start.`,
  ].filter(Boolean)
  return notes.length > 0 && h("p", { class: "soft note", "data-key": "partial" }, notes.join(" "))
}
