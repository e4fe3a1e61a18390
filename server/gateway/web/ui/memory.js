// The memory budget of each node, broken down by consumer.

import { card, h, hint, link, pending, s } from "./dom.js"
import { number, table, text } from "./table.js"
import { bytes, percent, sum } from "./units.js"

const title = "Memory budget"
const maxRows = 10

const usedBytes = node => sum(node.consumers.map(c => c.used_bytes))
const utilization = node => usedBytes(node) / node.limit_bytes

// The bar is SVG because the Content-Security-Policy forbids inline styles.
function bar(node) {
  const widths = node.consumers.map(c => 100 * c.used_bytes / node.limit_bytes)
  return s("svg", { class: "meter", viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": true },
    widths.map((width, i) => s("rect", { class: "series-" + i, x: sum(widths.slice(0, i)), width, height: 1 })))
}

// memoryCard takes the result of joinNodes, and the cached request for /v1/samples.
export function memoryCard(allNodes, samples) {
  const nodes = allNodes.filter(n => n.metrics?.memory_budget).map(n => ({ id: n.id, ...n.metrics.memory_budget }))
  if (nodes.length === 0) return card("all", title, null, pending(samples) ?? hint("No data yet."))
  const shown = nodes.length > maxRows ? nodes.toSorted((a, b) => utilization(b) - utilization(a)).slice(0, maxRows) : nodes
  const consumers = nodes[0].consumers.map(({ name }) => name[0].toUpperCase() + name.slice(1))
  return card("all", title, nodes.length > maxRows ? `top ${maxRows} nodes by utilization` : null,
    table([
      text("Node", n => n.id, id => link("nodes", id)),
      text("Utilization", utilization, (share, n) => h("span", { class: "state" }, bar(n), percent(share))),
      number("Used", usedBytes, bytes),
      number("Budget", n => n.limit_bytes, bytes),
      ...consumers.map((name, i) => number(name, n => n.consumers[i].used_bytes, bytes)),
    ], shown),
    h("p", { class: "key soft" }, consumers.map((name, i) => h("span", { class: "state" },
      s("svg", { viewBox: "0 0 12 12", "aria-hidden": true }, s("rect", { class: "series-" + i, width: 12, height: 12, rx: 3 })), name))))
}
