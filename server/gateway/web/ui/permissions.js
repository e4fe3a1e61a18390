// What the viewer may see and do. The nodes enforce the permissions, and the dashboard only avoids offering what they would
// deny.

import { cachedGet, get } from "./api.js"
import { decodeName } from "./names.js"

/**
 * @typedef {{ user: string, roles: string[], "rights": string[], mode: string, tls: boolean, read_only?: boolean }} Caller
 * @typedef {{ kind: string, prefix: string, exact: boolean }} Grant
 * @typedef {"read" | "write" | "create" | "lock" | "queue" | "view" | "operate" | "backup" | "admin"} Permission
 */

const viewers = ["view", "operate", "admin"]
const requiredByPage = { overview: viewers, nodes: viewers, shards: viewers, backups: [...viewers, "backup"], access: ["admin"] }

// includedIn lists the cluster-wide permissions that include another one.
const includedIn = { view: ["operate", "admin"], read: ["backup", "admin"] }

/** @type {Caller | undefined} */
let known

/**
 * viewerFor returns the viewer's identity for a page. Pages with user data wait for it, because it decides what they offer.
 * The cluster's pages do not, so that a slow response cannot hold them up.
 * @type {(page: string, signal: AbortSignal) => Promise<Caller | undefined>}
 */
export async function viewerFor(page, signal) {
  known = (await cachedGet("whoami")).data ?? known
  if (!known && !(page in requiredByPage)) known = await get("whoami", {}, signal)
  return known
}

// mayOpen reports whether to load a page. Without credentials, the attempt prompts for a login.
export function mayOpen(caller, page) {
  if (caller?.mode !== "on" || caller.user === "anonymous") return true
  return requiredByPage[page]?.some(permission => caller.rights.includes(permission)) ?? true
}

const goEscapes = { a: "\x07", b: "\b", f: "\f", n: "\n", r: "\r", t: "\t", v: "\v" }

/** @type {(text: string) => string} text may be a string literal of Go */
const unquoted = text => !text.startsWith('"') ? text : text.slice(1, -1).replace(/((?:\\x..)+)|\\u(.{4})|\\U(.{8})|\\(.)/g, (_, bytes, short, long, c) =>
  bytes ? decodeName(bytes.replaceAll("\\x", "%")) : c ? goEscapes[c] ?? c : String.fromCodePoint(Number.parseInt(short ?? long, 16)))

/** @type {(caller: Caller, kind: string) => Grant[]} */
function grantsOf(caller, kind) {
  const isUnlimited = caller.mode !== "on" || [kind, ...includedIn[kind] ?? ["admin"]].some(name => caller.rights.includes(name))
  if (isUnlimited) return [{ kind, prefix: "", exact: false }]
  return caller.rights.filter(text => text.startsWith(kind + " ")).map(text => {
    const [, exact, prefix] = text.match(/^\S+ (=?)(.*)$/s)
    return { kind, prefix: unquoted(prefix), exact: exact !== "" }
  })
}

/** @type {(permission: Permission) => Grant[]} */
const usableGrants = permission => !known || (known.read_only && ["write", "create", "lock"].includes(permission)) ? [] : grantsOf(known, permission)

/**
 * queuePrefix returns the prefix of a queue's keys.
 * @type {(name: string) => string}
 */
export const queuePrefix = name => /^[^{]*\{[^}]+\}/.test(name) ? `queue/${name}/` : `queue/{${name}}/`

/**
 * may reports whether the viewer has a permission on a key, a lock, a queue or the cluster.
 * @type {(permission: Permission, name?: string) => boolean}
 */
export function may(permission, name = "") {
  if (permission !== "queue") return usableGrants(permission).some(g => g.exact ? name === g.prefix : name.startsWith(g.prefix))

  // A grant on a queue does not cover the queues whose names start with its name, except for its companion.
  const own = queuePrefix(name), isOnOtherQueue = g => ![g.prefix, g.prefix + ".dead/"].includes(own) && /^queue\/[^{]*\{[^}]+\}.*\/$/s.test(g.prefix)
  return ["read", "write"].every(kind => usableGrants(kind).some(g => !g.exact && own.startsWith(g.prefix) && !isOnOtherQueue(g)))
}

/**
 * mayAll reports whether the viewer has a permission on all names with a prefix.
 * @type {(permission: Permission, prefix?: string) => boolean}
 */
export const mayAll = (permission, prefix = "") => usableGrants(permission).some(g => !g.exact && prefix.startsWith(g.prefix))

/**
 * maySome reports whether the viewer has a permission on any name with a prefix.
 * @type {(permission: Permission, prefix?: string) => boolean}
 */
export const maySome = (permission, prefix = "") => mayAll(permission, prefix) || usableGrants(permission).some(g => g.prefix.startsWith(prefix))

/**
 * mayCreateSome reports whether the viewer may create any key with a prefix. A producer's permission on a queue does not count.
 * @type {(prefix: string) => boolean}
 */
export const mayCreateSome = prefix => maySome("write", prefix)
  || usableGrants("create").some(g => !/^queue\/[^{]*\{/.test(g.prefix) && (g.prefix.startsWith(prefix) || (!g.exact && prefix.startsWith(g.prefix))))

/** @type {() => boolean} */
export const isReadOnly = () => Boolean(known?.read_only)

/**
 * none returns the text for an empty list of things, such as "locks". It claims that there are none only if the viewer sees all.
 * @type {(things: string, seesAll: boolean) => string}
 */
export const none = (things, seesAll) => seesAll ? `No ${things}.` : `No ${things} that you may see.`

// readablePrefixes returns the key prefixes that the viewer may read, sorted. None contains another. It spares the viewer
// requests that the nodes would deny and record.
export async function readablePrefixes(signal) {
  const grants = grantsOf(known ?? await get("whoami", {}, signal), "read")
  const prefixes = [...new Set(grants.filter(g => !g.exact).map(g => g.prefix))]
  return prefixes.filter(p => !prefixes.some(other => other !== p && p.startsWith(other))).sort()
}
