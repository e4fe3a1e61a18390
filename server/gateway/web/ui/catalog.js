// Reads the Consul catalog through /v1/keys, so the nodes check the viewer's permissions as for any other key.
// server/gateway/consul/layout.go describes the keys, and decodeCatalog there is the model for decode.

import { get } from "./api.js"
import { keyspacesOf } from "./keyspaces.js"

/**
 * @typedef {{ id: string, name: string, status: string, type: string, output: string }} Check
 * @typedef {{ service: string, spelling: string, node: string, id: string, address: string, tags: string[], checks: Check[] }} Instance
 */

const recordsPerRequest = 2000

const aliveSuffix = "\0t"
export const rootOf = datacenter => `{consul/${datacenter}}s`
export const servicePrefix = (datacenter, name) => rootOf(datacenter) + name.toLowerCase().replace(/[%/\0]/g, encodeURIComponent) + "/"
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

/** @type {(prefixes: string[], signal: AbortSignal) => Promise<object[]>} */
async function readRecords(prefixes, signal) {
  const kvs = []
  for (const prefix of prefixes) {
    let token = ""
    do {
      const page = await get("keys", { prefix, token, limit: recordsPerRequest }, signal)
      kvs.push(...page.kvs.filter(kv => kv.key != null))
      token = page.next_token
    } while (token)
  }
  return kvs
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
    else {
      // Keys have the name in lowercase.
      const spelling = string(record.Service).toLowerCase() === service ? string(record.Service) : service
      Object.assign(instance, { spelling, address: string(record.Address), port: Number.isInteger(record.Port) && record.Port, tags: [record.Tags].flat().filter(string) })
    }
  })
  return [...instances.values()]
}

/**
 * readInstances returns all readable instances of a datacenter, or of one service. Each includes the checks of its catalog node, unless
 * lacksNodes is set. records is the number of keys that were read.
 * @type {(readable: string[], datacenter: string, service: string, signal: AbortSignal) =>
 *   Promise<{ instances: Instance[], records: number, lacksNodes: boolean }>}
 */
export async function readInstances(readable, datacenter, service, signal) {
  const root = rootOf(datacenter), nodesPrefix = root + "/"
  const prefixes = service ? [nodesPrefix, servicePrefix(datacenter, service)] : [root]
  const kvs = await readRecords(prefixes.flatMap(prefix => within(readable, prefix)), signal)

  const all = decode(root, kvs), nodes = new Map(all.filter(i => i.service === "").map(n => [n.node, n]))
  const instances = all.filter(i => i.service !== "" && i.id !== "").map(i => ({
    ...i, address: i.address || nodes.get(i.node)?.address, checks: [...nodes.get(i.node)?.checks ?? [], ...i.checks],
  }))
  return { instances, records: kvs.length, lacksNodes: !readable.some(p => nodesPrefix.startsWith(p)) }
}
