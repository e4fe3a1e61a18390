// The Consul services of a datacenter, at #/services/DATACENTER, and the page of one, at #/services/DATACENTER/NAME.

import { datacentersOf, mayReadService, readInstances, rootOf, servicePrefix } from "./catalog.js"
import { badge, worstFirst } from "./cluster.js"
import { card, fact, h, hint, lines, link, name, totals } from "./dom.js"
import { mayAll, none, readablePrefixes } from "./permissions.js"
import { showsDataFrom } from "./refresh.js"
import { number, tableCard, text } from "./table.js"
import { whole } from "./units.js"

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

const serviceTable = tableCard({ kind: "all", title: "Consul services", columns: [
  text("Service", s => s.service, (service, s) => h("b", { class: "name", title: service }, link("services", `${s.datacenter}/${service}`, service))),
  statusColumn,
  tagsColumn,
  number("Instances", s => s.instances.length),
  number("Passing", s => countOf(s.instances, "passing")),
  number("Warning", s => countOf(s.instances, "warning")),
  number("Critical", s => countOf(s.instances, "critical")),
] })

const instanceTable = tableCard({ kind: "all", title: "Instances", columns: [
  text("Instance", i => i.id, name),
  statusColumn,
  text("Node", i => i.node, node => h("span", { class: "name" }, node)),
  text("Address", i => i.address, address => h("code", { class: "name" }, address)),
  tagsColumn,
  number("Port", i => i.port || null, String),
  number("Checks", i => i.checks.length),
] })

const checkTable = tableCard({ kind: "all", title: "Checks", columns: [
  text("Check", c => c.name || c.id, name),
  statusColumn,
  text("Instance", c => c.instance.id, id => h("span", { class: "name" }, id)),
  text("Node", c => c.instance.node, node => h("span", { class: "name" }, node)),
  text("Type", c => c.type, type => h("span", { class: "name" }, type)),
  text("Output", c => c.output, output => h("code", { class: "message" }, lines(output.length > maxOutput ? output.slice(0, maxOutput) + "…" : output))),
] })

// The page reads the whole catalog, so that its filter, order and totals cover it. To bound the load, it then rests for restPerRecord ms.
const restPerRecord = 1
let loaded

/** @type {typeof readInstances} */
async function cachedInstances(readable, datacenter, service, signal) {
  const id = JSON.stringify([readable, datacenter, service]), at = Date.now()
  if (loaded?.id !== id || at >= loaded.restUntil) {
    const catalog = await readInstances(readable, datacenter, service, signal)
    loaded = { id, at, catalog, restUntil: Date.now() + restPerRecord * catalog.records }
  }
  showsDataFrom(loaded.at)
  return loaded.catalog
}

function listCard(datacenter, instances) {
  const services = [...Map.groupBy(instances, i => i.service)].map(([, own]) => ({
    datacenter, service: own[0].spelling, instances: own, status: worstOf(own), tags: [...new Set(own.flatMap(i => i.tags))],
  }))
  return serviceTable(worstFirst(services, statusOf), "", null, none("services", mayAll("read", rootOf(datacenter))))
}

export async function draw(address, signal) {
  const readable = await readablePrefixes(signal), datacenters = await datacentersOf(readable, signal)
  const [named, service] = split(address), datacenter = named || datacenters[0]
  if (!datacenters.includes(datacenter) || (service && !mayReadService(readable, datacenter, service))) {
    return card("all", "Consul services", null, hint(mayAll("read", named ? rootOf(named) : "{consul/") ? "No services."
      : "No services that you may see. An administrator can grant read permission on a catalog, such as {consul/dc1}s."))
  }

  const catalog = await cachedInstances(readable, datacenter, service, signal)
  const instances = catalog.instances.map(i => ({ ...i, status: worstOf(i.checks) }))
  const checks = instances.flatMap(instance => instance.checks.map(check => ({ ...check, instance })))
  const seesAll = mayAll("read", service ? servicePrefix(datacenter, service) : rootOf(datacenter))
  const others = datacenters.filter(other => other !== datacenter)
  return [
    h("nav", { class: "path", "aria-label": "Breadcrumb" },
      service ? [link("services", datacenter, "Services in " + datacenter), " › ", h("b", {}, service)]
        : [h("b", {}, "Datacenter " + datacenter), others.map(other => [" · ", link("services", other)])]),
    totals(!service && fact("Services", whole(new Set(instances.map(i => i.service)).size)), fact("Instances", whole(instances.length)),
      fact("Passing", whole(countOf(instances, "passing"))),
      fact("Warning", whole(countOf(instances, "warning")), { tone: countOf(instances, "warning") > 0 && "warn" }),
      fact("Critical", whole(countOf(instances, "critical")), { tone: countOf(instances, "critical") > 0 && "bad" })),
    !service ? listCard(datacenter, instances) : [
      instanceTable(worstFirst(instances, statusOf), "", null, none("instances", seesAll)),
      checkTable(worstFirst(checks, statusOf), "", null, none("checks", seesAll && !catalog.lacksNodes)),
    ],
    h("p", { class: "soft note" }, !seesAll && "This page counts only what you may read. ",
      catalog.lacksNodes && "The checks of some catalog nodes are missing from these statuses: you may not read them."),
  ]
}
