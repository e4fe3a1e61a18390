import { cachedGet, get } from "./api.js"
import { hasStopped } from "./backups.js"
import { requestCharts } from "./charts.js"
import { availableShards, dataTotals, failuresLeft, joinNodes, membershipOf, outageOf, readyNodes, withSlots } from "./cluster.js"
import { advice, card, fact, h, link, pending, totals } from "./dom.js"
import { findingView } from "./findings.js"
import { movesCard } from "./moves.js"
import { noteNodes } from "./othernodes.js"
import { lateQueuesCard, lateQueuesText } from "./queuestatus.js"
import { replicaMap } from "./replicas.js"
import { count, dateTime, latency, latest, list, rate, span, whole } from "./units.js"

const highLatencyMS = 1000
const maxItems = 5

const charts = requestCharts()

let hour // the latest response from /v1/samples

export async function draw(_, signal) {
  const [{ cluster, findings, notices, late_queues: late = [] }, samples, plan, archives] = await Promise.all([
    get("findings", {}, signal), cachedGet("samples"), cachedGet("plan"), cachedGet("archives", 5000),
  ])
  hour = samples.data
  if (hour) charts.forEach(c => c.update(hour))
  const { shards } = cluster, nodes = joinNodes(cluster, plan.data, hour), stopped = archives.data?.archives.filter(hasStopped) ?? []
  noteNodes(nodes)
  return [
    verdict({ ...cluster, nodes }, findings, notices, stopped, late), lateQueuesCard(late),
    totals(readyNodes(nodes), availableShards(shards), faultTolerance(withSlots(shards)), dataTotals(shards), latencyFact(shards), lastBackup(archives.data, stopped)),
    replicaMap(nodes, shards), movesCard("minor", plan, cluster),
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
function headline({ nodes, shards: all, healthy }, findings, stoppedBackups, late) {
  const shards = withSlots(all), outage = outageOf(all)
  const named = some => some.length === shards.length ? "all shards" : (some.length === 1 ? "shard " : "shards ") + list(some.map(x => x.id))
  const failing = shards.filter(x => x.failed_calls), slow = shards.filter(x => x.slowest_call_ms)
  if (outage) return ["bad", outage]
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
  if (stoppedBackups.length > 0) return ["warn", but(count(stoppedBackups.length, "backup has", "backups have") + " stopped")]
  if (late.length > 0) return ["warn", but(lateQueuesText(late))]
  return ["ok", "The cluster is healthy."]
}

// The duration of an outage appears only in its alert. /v1/samples is polled separately, and would show a different one.
function verdict(cluster, findings, notices, stoppedBackups, late) {
  const [tone, title] = headline(cluster, findings, stoppedBackups, late)
  const lines = cluster.nodes.filter(n => !n.alive || n.problem)
    .map(n => h("p", {}, "Node ", link("nodes", n.id), n.alive ? advice(` is not ready: ${n.problem}.`) : " is unreachable."))
  const backups = stoppedBackups
    .map(a => h("p", {}, "Backup ", link("backups", a.archive), ` has stopped. Its latest restore point is ${span(a.age_ms)} old.`))
  const changes = [
    ...cluster.nodes.filter(membershipOf).map(n => ["Node ", link("nodes", n.id), ` is ${membershipOf(n)}.`]),
    ...cluster.shards.filter(x => x.leaving).map(x => ["Shard ", link("shards", String(x.id)), " is leaving."]),
  ].map(parts => h("p", { class: "soft" }, parts))
  return h("section", { class: "card verdict " + tone, "data-key": "verdict" },
    h("h1", { "aria-live": "polite" }, title),
    folded("nodes", lines), folded("backups", backups), folded("changes", changes),
    folded("notices", notices.map(text => h("p", { class: "soft" }, advice(text)))),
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

function lastBackup(response, stopped) {
  if (!response) return fact("Last backup", null)
  const [newest] = response.archives.filter(a => a.until).sort((a, b) => a.age_ms - b.age_ms)
  if (!newest) return fact("Last backup", "None")
  const age = span(newest.age_ms) + " ago"
  if (stopped.length > 0) return fact("Last backup", age, { tone: "warn", note: count(stopped.length, "backup") + " stopped" })
  return fact("Last backup", age, { note: newest.drilled ? "tested " + dateTime(newest.drilled) : "restore not tested" })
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
