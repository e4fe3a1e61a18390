// The Consul services of a datacenter, at #/services/DATACENTER, and the page of one, at #/services/DATACENTER/NAME.

import { datacentersOf, maxRecords, mayReadService, readInstances } from "./catalog.js"
import { badge, worstFirst } from "./cluster.js"
import { card, fact, h, hint, lines, link, name, totals } from "./dom.js"
import { readablePrefixes } from "./permissions.js"
import { number, tableCard, text } from "./table.js"
import { whole } from "./units.js"

export const refreshes = true

function split(address) {
  const [datacenter, ...service] = address.split("/")
  return [datacenter, service.join("/")]
}

export const titleOf = address => split(address)[1].slice(-60)

const tones = { critical: "bad", warning: "warn", passing: "ok" } // worst first
const statusOf = ({ status }) => ({ tone: tones[status], label: status })
const worstOf = items => Object.keys(tones).find(status => items.some(item => item.status === status)) ?? "passing"
const countOf = (items, status) => items.filter(item => item.status === status).length

const maxOutput = 500
const statusColumn = text("Status", item => item.status, (_, item) => badge(statusOf(item)))
const tagsColumn = text("Tags", item => item.tags.join(", "), tags => h("span", { class: "name", title: tags }, tags))

const serviceTable = tableCard({ kind: "all", title: "Consul services", empty: "No services are registered.", columns: [
  text("Service", s => s.service, (service, s) => h("b", { class: "name", title: service }, link("services", `${s.datacenter}/${service}`, service))),
  statusColumn,
  tagsColumn,
  number("Instances", s => s.instances.length),
  number("Passing", s => countOf(s.instances, "passing")),
  number("Warning", s => countOf(s.instances, "warning")),
  number("Critical", s => countOf(s.instances, "critical")),
] })

const instanceTable = tableCard({ kind: "all", title: "Instances", empty: "No instances are registered.", columns: [
  text("Instance", i => i.id, name),
  statusColumn,
  text("Node", i => i.node, node => h("span", { class: "name" }, node)),
  text("Address", i => i.address, address => h("code", { class: "name" }, address)),
  tagsColumn,
  number("Port", i => i.port || null, String),
  number("Checks", i => i.checks.length),
] })

const checkTable = tableCard({ kind: "all", title: "Checks", empty: "No checks are registered.", columns: [
  text("Check", c => c.name || c.id, name),
  statusColumn,
  text("Instance", c => c.instance.id, id => h("span", { class: "name" }, id)),
  text("Node", c => c.instance.node, node => h("span", { class: "name" }, node)),
  text("Type", c => c.type, type => h("span", { class: "name" }, type)),
  text("Output", c => c.output, output => h("code", { class: "message" }, lines(output.length > maxOutput ? output.slice(0, maxOutput) + "…" : output))),
] })

// The list shows one batch of services at a time. starts leads from the first batch to the displayed one.
let starts = []

function pager(next) {
  const go = to => () => {
    starts = to
    dispatchEvent(new Event("hashchange")) // draws the page again
  }
  return (next || starts.length > 0) && h("p", { class: "pager" }, h("span", { class: "soft" }, `Batch ${starts.length + 1}, by name`),
    h("button", { disabled: starts.length === 0, onclick: go(starts.slice(0, -1)) }, "Previous batch"),
    h("button", { disabled: !next, onclick: go([...starts, next]) }, "Next batch"))
}

// Only a real navigation has a newURL.
addEventListener("hashchange", e => { if (e.newURL) starts = [] })

function listCard(datacenter, { instances, next }) {
  const services = [...Map.groupBy(instances, i => i.service)].map(([service, own]) => ({
    datacenter, service, instances: own, status: worstOf(own), tags: [...new Set(own.flatMap(i => i.tags))],
  }))
  return serviceTable(worstFirst(services, statusOf), "", pager(next))
}

const note = message => h("p", { class: "soft note" }, message)

export async function draw(address, signal) {
  const readable = await readablePrefixes(signal), datacenters = await datacentersOf(readable, signal)
  const [named, service] = split(address), datacenter = named || datacenters[0]
  if (!datacenters.includes(datacenter) || (service && !mayReadService(readable, datacenter, service))) {
    return card("all", "Consul services", null, hint(readable.includes("") ? "No services are registered."
      : "You may not read these services. An administrator can grant read permission on a catalog, such as {consul/dc1}s."))
  }

  const batch = await readInstances(readable, datacenter, service ? { service } : { start: starts.at(-1) }, signal)
  const instances = batch.instances.map(i => ({ ...i, status: worstOf(i.checks) }))
  const checks = instances.flatMap(instance => instance.checks.map(check => ({ ...check, instance })))
  const total = n => (batch.next || starts.length > 0 ? "≥ " : "") + whole(n)
  const others = datacenters.filter(other => other !== datacenter)
  return [
    h("nav", { class: "path", "aria-label": "Breadcrumb" },
      service ? [link("services", datacenter, "Services in " + datacenter), " › ", h("b", {}, service)]
        : [h("b", {}, "Datacenter " + datacenter), others.map(other => [" · ", link("services", other)])]),
    totals(!service && fact("Services", total(new Set(instances.map(i => i.service)).size)), fact("Instances", total(instances.length)),
      fact("Passing", total(countOf(instances, "passing"))),
      fact("Warning", total(countOf(instances, "warning")), { tone: countOf(instances, "warning") > 0 && "warn" }),
      fact("Critical", total(countOf(instances, "critical")), { tone: countOf(instances, "critical") > 0 && "bad" })),
    service ? [instanceTable(worstFirst(instances, statusOf)), checkTable(worstFirst(checks, statusOf))] : listCard(datacenter, { instances, next: batch.next }),
    batch.partial && note(`This service is too large to show in full. The page covers up to ${whole(maxRecords)} of its records.`),
    batch.lacksNodes && note("The checks of some catalog nodes are missing from these statuses: you may not read them, or there are too many."),
  ]
}
