// Charts of the last hour. Missing samples leave a gap, and node outages are shaded.

import { byteScale, linearScale, logScale, timeTicks } from "./axes.js"
import { h, s } from "./dom.js"
import { bytes, clock, latency, latestAge, percent, rate, span } from "./units.js"

const height = 150, left = 54, right = 16, top = 22, bottom = 22
const minTickSpacing = 56
const redraws = [] // of all graphs, because they share the cursor
let cursor = null // how many values before the newest one; null: no cursor

export const requestCharts = () => [
  chart("Requests", rate, linearScale, [{ name: "reads", title: "reads", look: "a" }, { name: "writes", title: "writes", look: "b" }]),
  chart("Latency", latency, logScale, [{ name: "median_ms", title: "p50", look: "a" }, { name: "slow_ms", title: "p99", look: "b" }], "samples"),
  chart("Errors", rate, linearScale, [{ name: "refused", title: "retryable", look: "a" }, { name: "failed", title: "failed", look: "c" }]),
]

// resourceCharts need the samples of a single node.
export const resourceCharts = () => [
  chart("CPU", percent, linearScale, [{ name: "cpu", title: "used", look: "a" }]),
  chart("Memory", n => bytes(n).replace(".0 ", " "), byteScale, [{ name: "memory_bytes", title: "RSS", look: "a" }], "samples"),
  chart("fsync", latency, logScale, [{ name: "sync_ms", title: "mean", look: "a" }]),
]

// chart returns an element that is reused for each refresh. Its update takes a response of GET /v1/samples. points says what
// the values are.
function chart(title, format, scaleOf, lines, points = "averages") {
  const when = h("span", { class: "soft" })
  const legend = h("p", { class: "legend" })
  const plot = s("svg", { class: "plot", role: "img", tabindex: 0 })
  const box = h("section", { class: "card chart", "data-key": title }, h("header", {}, h("h2", {}, title), when), legend, plot)
  let data, from

  const draw = () => {
    const width = plot.clientWidth
    if (!data?.every_ms || !width) return
    const series = lines.map(l => ({ ...l, values: data.figures[l.name] ?? [] }))
    const steps = Math.max(2, ...series.map(x => x.values.length))
    const shownSteps = [30, 90, 180, 360].find(n => steps <= n) ?? steps
    const x = ago => width - right - ago / (shownSteps - 1) * (width - left - right)
    const scale = scaleOf(series.flatMap(l => l.values))
    const y = v => height - bottom - scale.position(v) * (height - top - bottom)
    const at = ago => from - ago * data.every_ms

    // Without a cursor, the legend has the current rates if the nodes report them, and otherwise the latest sample.
    const current = cursor == null && series.every(l => l.name in (data.current ?? {})) ? data.current : null
    const age = cursor ?? latestAge(series[0].values)
    const value = l => (current ? current[l.name] : l.values.at(-1 - age)) ?? null
    const readings = series.map(l => [l, value(l) == null ? "–" : format(value(l))])
    const period = current ? "last " + span(current.window_ms) : "at " + clock(at(age), { timeStyle: "medium" })

    when.textContent = `${shownSteps === 360 ? "last hour" : `last ${Math.round(shownSteps * data.every_ms / 60_000)} min`}, ${span(data.every_ms)} ${points}`
    legend.replaceChildren(...readings.map(([l, text]) => h("span", {}, s("svg", { viewBox: "0 0 18 8", "aria-hidden": true }, s("path", { d: "M0 4H18", class: l.look })), l.title, " ", h("b", {}, text))),
      h("span", {}, period))
    plot.setAttribute("viewBox", `0 0 ${width} ${height}`)
    plot.setAttribute("aria-label", title + ": " + readings.map(([l, text]) => l.title + " " + text).join(", "))
    const stepsBefore = ms => Math.max(0, ms - (data.age_ms ?? 0)) / data.every_ms // before the newest sample
    const marks = data.silences.map(q => ({ ...q, x: Math.max(left, x(stepsBefore(q.began_ms))), end: Math.max(left, x(stepsBefore(q.ended_ms ?? 0))) })).filter(q => q.end > left)
    const ticks = timeTicks(at(shownSteps - 1), from, (width - left - right) / minTickSpacing).map(t => ({ x: x((from - t) / data.every_ms), label: clock(t) }))
    plot.replaceChildren(
      ...marks.map(q => s("rect", { class: "mark", x: q.x, width: Math.max(2, q.end - q.x), y: top, height: height - top - bottom })),
      ...scale.ticks.flatMap(v => [s("line", { class: "line", x1: left, x2: width - right, y1: y(v), y2: y(v) }), s("text", { class: "y", x: left - 6, y: y(v) + 4 }, format(v))]),
      ...ticks.flatMap(t => [s("line", { class: "line", x1: t.x, x2: t.x, y1: height - bottom, y2: height - bottom + 5 }), s("text", { class: "x", x: t.x, y: height - 4 }, t.label)]),
      ...series.some(l => l.values.some(v => v != null)) ? [] : [s("text", { x: (left + width - right) / 2, y: height / 2 - 8, "text-anchor": "middle" }, "No data yet")],
      ...series.map(l => s("path", { class: l.look, d: path(l.values, x, y) })),
      ...labels(marks).map(q => s("text", { class: "flag", x: q.x > width / 2 ? q.end : q.x, y: top - 6, "text-anchor": q.x > width / 2 ? "end" : "start" }, q.text)),
      ...(cursor == null ? [] : [s("line", { class: "cursor", x1: x(cursor), x2: x(cursor), y1: top, y2: height - bottom })]))

    const moveCursor = ago => { cursor = ago == null ? null : Math.max(0, Math.min(steps - 1, ago)); redraws.forEach(f => f()) }
    plot.onpointermove = e => moveCursor(Math.round((width - right - (e.clientX - plot.getBoundingClientRect().left)) / (width - left - right) * (shownSteps - 1)))
    plot.onpointerleave = plot.onblur = () => moveCursor(null)
    plot.onkeydown = e => {
      const by = { ArrowLeft: 1, ArrowRight: -1 }[e.key]
      if (by) { e.preventDefault(); moveCursor((cursor ?? 0) + by) }
      if (e.key === "Escape") moveCursor(null)
    }
  }
  redraws.push(draw)
  new ResizeObserver(draw).observe(plot)
  box.update = newer => {
    if (newer === data) return
    data = newer
    from = Date.now() - (data.age_ms ?? 0)
    draw()
  }
  return box
}

// path returns the path of a line, with a gap at each null. A value between two gaps is drawn as a dot.
function path(values, x, y) {
  let d = "", pen = false
  values.forEach((v, i) => {
    if (v == null) { pen = false; return }
    const to = x(values.length - 1 - i).toFixed(1) + " " + y(v).toFixed(1)
    d += pen ? "L" + to : "M" + to + "l.1 0"
    pen = true
  })
  return d
}

// labels names the unreachable nodes at their marks. Marks that are close to each other share a label.
function labels(marks) {
  const out = []
  for (const q of [...marks].sort((a, b) => a.x - b.x)) {
    const last = out.at(-1)
    if (last && q.x - last.x < 120) last.nodes.add(q.node)
    else out.push({ x: q.x, end: q.end, nodes: new Set([q.node]) })
  }
  return out.map(({ x, end, nodes }) => ({ x, end, text: (nodes.size > 2 ? nodes.size + " nodes" : [...nodes].map(n => n.length > 12 ? n.slice(0, 11) + "…" : n).join(", ")) + " unreachable" }))
}
