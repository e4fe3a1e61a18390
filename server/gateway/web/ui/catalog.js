// Reads the Consul catalog through /v1/keys, so the nodes check the viewer's permissions as for any other key.
// server/gateway/consul/layout.go describes the keys, and decodeCatalog there is the model for decode.

import { get } from "./api.js"
import { keyspacesOf } from "./keyspaces.js"

/**
 * @typedef {{ id: string, name: string, status: string, type: string, output: string }} Check
 * @typedef {{ service: string, node: string, id: string, address: string, tags: string[], checks: Check[] }} Instance
 */

// One read returns at most maxRecords keys, from at most maxRanges ranges.
export const maxRecords = 2000
const maxRanges = 50

const aliveSuffix = "\0t"
const rootOf = datacenter => `{consul/${datacenter}}s`
const endOf = prefix => prefix.slice(0, -1) + String.fromCharCode(prefix.charCodeAt(prefix.length - 1) + 1)
const servicePrefix = (datacenter, name) => rootOf(datacenter) + name.toLowerCase().replace(/[%/\0]/g, encodeURIComponent) + "/"
const unescaped = part => part.replace(/%(25|2F|00)/g, decodeURIComponent)

// within returns the readable parts of a prefix.
const within = (readable, prefix) => readable.some(p => prefix.startsWith(p)) ? [prefix] : readable.filter(p => p.startsWith(prefix))

export const mayReadService = (readable, datacenter, name) => within(readable, servicePrefix(datacenter, name)).length > 0

// datacentersOf returns the datacenters whose catalog the viewer may read, at least in part.
export async function datacentersOf(readable, signal) {
  const mayList = readable.some(p => "{consul/".startsWith(p))
  const prefixes = mayList ? (await keyspacesOf("consul", signal)).map(space => space.prefix) : readable
  const names = prefixes.map(p => p.match(/^\{consul\/([\w-]+)/)?.[1]).filter(Boolean)
  return [...new Set(names)].filter(name => within(readable, rootOf(name)).length > 0)
}

const rangeOf = prefix => [prefix, endOf(prefix)]

// readRecords reads the keys in some ranges, from start on. more says that it stopped at a limit.
async function readRecords(ranges, start, signal) {
  const kvs = [], remaining = ranges.filter(([, end]) => end > start)
  for (const [from, end] of remaining.slice(0, maxRanges)) {
    if (kvs.length === maxRecords) return { kvs, more: true }
    const page = await get("keys", { start: from > start ? from : start, end, limit: maxRecords - kvs.length }, signal)
    kvs.push(...page.kvs.filter(kv => kv.key != null))
    if (page.next_token) return { kvs, more: true }
  }
  return { kvs, more: remaining.length > maxRanges, resumeAt: remaining[maxRanges]?.[0] }
}

// A user who may write a service can store anything in its records, so nothing here trusts their types.
const string = value => typeof value === "string" ? value : ""

function recordOf(kv) {
  try {
    return JSON.parse(kv.text) ?? {}
  } catch {
    return {}
  }
}

// checkOf decodes a check. One with a TTL is critical unless its alive key exists and has a lease.
function checkOf(id, record, alive) {
  const check = { id, name: string(record.Name), status: string(record.Status), type: string(record.Type), output: string(record.Output) }
  if (record.TTL && !alive?.lease && check.status !== "critical") return { ...check, status: "critical", output: "TTL expired" }
  return ["passing", "warning"].includes(check.status) ? check : { ...check, status: "critical" }
}

// decode returns the instances among some records. Names come from the keys, because only these are subject to permissions.
// A catalog node is decoded as an instance without a service and an ID.
function decode(root, kvs) {
  const instances = new Map()
  kvs.forEach((kv, i) => {
    const parts = kv.key.slice(root.length).split("/")
    if (parts.length !== 4 || kv.key.endsWith(aliveSuffix)) return
    const [service, node, id, checkID] = parts.map(unescaped), record = recordOf(kv), path = parts.slice(0, 3).join("/")
    // A catalog node can have checks without being registered.
    if (!instances.has(path) && (checkID === "" || id === "")) instances.set(path, { service, node, id, address: "", tags: [], checks: [] })
    const instance = instances.get(path)
    if (checkID !== "") instance?.checks.push(checkOf(checkID, record, kvs[i + 1]?.key === kv.key + aliveSuffix && kvs[i + 1]))
    else Object.assign(instance, { address: string(record.Address), port: Number.isInteger(record.Port) && record.Port, tags: [record.Tags].flat().filter(string) })
  })
  return [...instances.values()]
}

// before returns the records that precede the last one's service (depth 1) or instance (depth 3), which may be incomplete.
function before(root, kvs, depth) {
  const last = root + (kvs.at(-1)?.key ?? root).slice(root.length).split("/").slice(0, depth).join("/") + "/"
  return { last, kvs: kvs.filter(kv => !kv.key.startsWith(last)) }
}

/**
 * readInstances returns a batch of a datacenter's instances, or of one service's. Each includes the checks of its catalog
 * node, unless lacksNodes is set. next is the start of the next batch, and partial is set if this one lacks instances of a
 * service that it shows.
 * @returns {Promise<{ instances: Instance[], next?: string, partial: boolean, lacksNodes: boolean }>}
 */
export async function readInstances(readable, datacenter, { service, start = "" }, signal) {
  const root = rootOf(datacenter), nodesPrefix = root + "/"
  // The records of catalog nodes sort among the services. They are read apart, because every batch needs them.
  const ranges = within(readable, service ? servicePrefix(datacenter, service) : root).filter(p => !p.startsWith(nodesPrefix))
    .flatMap(p => p === root ? [[root, nodesPrefix], [endOf(nodesPrefix), endOf(root)]] : [rangeOf(p)])
  const [nodeRecords, records] = await Promise.all([readRecords(within(readable, nodesPrefix).map(rangeOf), "", signal), readRecords(ranges, start, signal)])

  let { kvs, resumeAt: next } = records, partial = false
  if (records.more && !next) {
    const services = before(root, kvs, 1)
    // A service that fills a batch alone is shown in part.
    partial = services.kvs.length === 0
    kvs = partial ? before(root, kvs, 3).kvs : services.kvs
    next = partial ? endOf(services.last) : services.last
  }

  const nodes = new Map(decode(root, nodeRecords.more ? before(root, nodeRecords.kvs, 3).kvs : nodeRecords.kvs).map(n => [n.node, n]))
  const instances = decode(root, kvs).filter(i => i.id !== "").map(i => ({
    ...i, address: i.address || nodes.get(i.node)?.address, checks: [...nodes.get(i.node)?.checks ?? [], ...i.checks],
  }))
  return { instances, next, partial, lacksNodes: nodeRecords.more || !readable.some(p => nodesPrefix.startsWith(p)) }
}
