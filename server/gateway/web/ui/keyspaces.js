// The etcd, Consul and ZooKeeper APIs store their keys under prefixes. The key browser shows each as a root with plain names.

import { cached, get } from "./api.js"
import { card, link } from "./dom.js"
import { keyOf } from "./names.js"
import { readablePrefixes } from "./permissions.js"
import { table, tableCard, text } from "./table.js"

const apiTitles = { etcd: "etcd", consul: "Consul", zookeeper: "ZooKeeper" }
const kindOf = api => api === "zookeeper" ? "n" : "k"

// In ms. Each keyspace costs a request, so the more there are, the less often they are listed.
const minRest = 10_000, restPerKeyspace = 100
let listEvery = minRest

// keyspaceOf returns the keyspace of a stored key, or null for a native one.
export function keyspaceOf(key) {
  const [prefix, api, name, kind] = key.match(/^\{(etcd|consul|zookeeper)\/([^/}]+)(?:\/\d+)?\}(.)/) ?? []
  if (kind !== kindOf(api)) return null
  return { api, prefix, title: `${api}/${name}`, root: api === "zookeeper" ? prefix + "/" : prefix }
}

export const plainName = key => key.slice(keyspaceOf(key)?.prefix.length ?? 0)
export const isZnode = key => keyspaceOf(key)?.api === "zookeeper"

// isMetadata reports whether a key in a keyspace is a record of the gateway, such as the flags of a Consul key.
export const isMetadata = key => key.includes("\0") && keyspaceOf(key)?.api !== "etcd"

// keyspacesOf reads the first key of each of an API's tags.
export async function keyspacesOf(api, signal) {
  const found = []
  for (let start = `{${api}/`; ;) {
    const { kvs } = await get("keys", { start, end: `{${api}0`, limit: 1, keys_only: true }, signal)
    if (!kvs?.length) break
    const [tag] = keyOf(kvs[0]).split("}")
    found.push(keyspaceOf(tag + "}" + kindOf(api)))
    start = tag + "~" // follows "}"
  }
  return found.filter(Boolean)
}

// ignore returns an error handler that yields no results for the given HTTP statuses.
const ignore = (...statuses) => err => statuses.includes(err.status) ? [] : Promise.reject(err)

// listKeyspaces takes the keyspaces from the viewer's permissions, unless the viewer may read all keyspaces of an API.
async function listKeyspaces() {
  const readable = await readablePrefixes()
  const ofAPI = api => readable.some(p => `{${api}/`.startsWith(p)) ? keyspacesOf(api)
    : readable.map(p => keyspaceOf(p + kindOf(api))).filter(space => space?.api === api)
  const spaces = (await Promise.all(Object.keys(apiTitles).map(ofAPI))).flat()
  listEvery = Math.max(minRest, restPerKeyspace * spaces.length)
  return [...new Map(spaces.map(space => [space.prefix, space])).values()]
}

const keyspaceTable = tableCard({ kind: "all", title: "Keyspaces", key: space => space.prefix, columns: [
  text("Keyspace", space => space.title, (title, space) => link("keys", space.root, title)),
  text("API", space => apiTitles[space.api]),
] })

// keyspacesCard links to the keyspaces that have data.
export async function keyspacesCard() {
  const { data: spaces } = await cached("keyspaces", listKeyspaces, listEvery)
  return spaces?.length > 0 && keyspaceTable(spaces)
}

// namesakesCard links to the keyspaces in which keys start with a name.
export async function namesakesCard(name) {
  const search = async space => {
    const key = space.api === "zookeeper" ? space.root + name.replace(/^\//, "") : space.prefix + name
    const { kvs } = await get("keys", { prefix: key, limit: 1, keys_only: true })
    return kvs?.length ? [key] : []
  }
  const searchAll = async () => (await Promise.all((await listKeyspaces()).map(space => search(space).catch(ignore(400, 403))))).flat()
  const { data: keys } = await cached("namesakes " + name, searchAll, listEvery)
  return keys?.length > 0 && card("all", "Found in other keyspaces", null, table([
    text("Keyspace", key => keyspaceOf(key).title, (title, key) => link("keys", key, title)),
  ], keys))
}

// znodeData returns the data that follows the 48-byte stat and the ACL in a znode's record. Like the gateway, it treats a
// value that is no record as data.
export function znodeData(record) {
  const view = new DataView(record.buffer)
  try {
    let offset = 52
    for (let entries = view.getInt32(48); entries > 0; entries--) {
      offset += 8 + Math.max(0, view.getInt32(offset + 4)) // permissions and scheme
      offset += 4 + Math.max(0, view.getInt32(offset)) // ID
    }
    return record.subarray(view.getUint8(offset) ? offset + 1 : record.length)
  } catch {
    return record
  }
}
