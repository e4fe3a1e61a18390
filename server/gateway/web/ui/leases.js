// The list of leases.

import { get } from "./api.js"
import { fact, h, link, totals } from "./dom.js"
import { plainName } from "./keyspaces.js"
import { encodeName, nameFromBase64 } from "./names.js"
import { may, none } from "./permissions.js"
import { number, pagedCard, sliceOf, sortedBy, text } from "./table.js"
import { span, whole } from "./units.js"
import { wholeList } from "./wholelist.js"

/**
 * @typedef {{ lease: string, ttl_s: number, left_s: number, ending: boolean }} Lease
 * @typedef {Lease & { keys: string[], locks: string[], more?: boolean, next_token?: string }} LeaseDetails
 * @typedef {{ kind?: "lock" | "key", page?: string, name?: string, others: number, more?: boolean }} Uses
 */

/**
 * seesAllLeases reports whether the viewer may see the leases of other users. To the others, those do not seem to exist.
 * @type {() => boolean}
 */
export const seesAllLeases = () => may("operate") || may("backup")

/** @type {(id: string) => HTMLElement} */
export const leaseLink = id => h("code", {}, link("lease", id))

/** @type {(lease: Lease) => string} */
export const timeLeft = lease => lease.ending ? "being removed" : span(1000 * lease.left_s)

/**
 * getLease returns a lease with the exact names of a page of its keys and locks, or null if the viewer has no such lease to see.
 * @type {(signal: AbortSignal, id: string, token?: string) => Promise<LeaseDetails | null>}
 */
export async function getLease(signal, id, token) {
  try {
    const lease = await get("leases/" + encodeName(id), { token }, signal)
    return { ...lease, keys: lease.keys_base64?.map(nameFromBase64) ?? lease.keys, locks: lease.locks_base64?.map(nameFromBase64) ?? lease.locks }
  } catch (err) {
    if (err.reason !== "lease_not_found") throw err
    return null
  }
}

// maxLeasePage is the largest page of the API.
export const maxLeasePage = 10_000

// firstLeases gets the first leases that the viewer may see.
export const firstLeases = wholeList(signal => get("leases", { limit: maxLeasePage }, signal), page => page.leases.length)

// Reading the keys and locks of a lease costs several requests in the cluster, so a row keeps them for maxUsesAge, and a filtered
// list rests for each lease that was examined. Both are in ms.
const maxUsesAge = 30_000, restPerLease = 20

/** @type {Map<string, { at: number, lease: LeaseDetails | null }>} */
const detailsByID = new Map()
addEventListener("hashchange", () => detailsByID.clear())

/**
 * usesOf names one lock or key of a lease, preferably one that has the filter's text, and counts the others.
 * @type {(id: string, filter: string, signal: AbortSignal) => Promise<Uses | null>}
 */
async function usesOf(id, filter, signal) {
  if (!detailsByID.has(id)) detailsByID.set(id, { at: Date.now(), lease: await getLease(signal, id) })
  const { locks, keys, more } = detailsByID.get(id)?.lease ?? {}
  if (!locks) return null

  const uses = [...locks.map(name => ({ kind: "lock", page: "lock", name })), ...keys.map(name => ({ kind: "key", page: "keys", name }))]
  const first = uses.find(use => use.name.toLowerCase().includes(filter.toLowerCase())) ?? uses[0]
  return { ...first, others: uses.length - 1, more }
}

/** @type {(uses: Uses) => HTMLElement} */
const describeUses = ({ kind, page, name, others, more }) => !kind ? h("span", { class: "soft" }, "nothing")
  : h("span", { class: "name", title: name }, kind, " ", link(page, name, kind === "key" ? plainName(name) : name), others > 0 && ` and ${more ? "over " : ""}${whole(others)} more`)

/**
 * sortedLeases returns a page of the leases in the order of a field. The API lists them only by their IDs, so it loads all that match.
 * @type {(params: import("./table.js").PageParams, signal: AbortSignal) => Promise<import("./table.js").Page<Lease>>}
 */
async function sortedLeases({ contains, sort, token, limit }, signal) {
  const all = [], field = sort.replace("-", ""), direction = sort.startsWith("-") ? -1 : 1
  let next = "", looked = 0
  do {
    const page = await get("leases", { contains, token: next, limit: maxLeasePage }, signal)
    all.push(...page.leases)
    looked += page.looked ?? page.leases.length
    next = page.next_token
  } while (next)
  return { ...sliceOf(all.sort((a, b) => direction * (a[field] - b[field])), token, limit), looked }
}

const leaseList = pagedCard({
  kind: "all",
  title: "Leases",
  columns: [
    text("Lease", l => l.lease, leaseLink),
    text("Used for", l => l.uses, describeUses),
    sortedBy("left_s", number("Expires in", l => l.left_s, (_, l) => timeLeft(l))),
    sortedBy("ttl_s", number("TTL", l => l.ttl_s, seconds => span(1000 * seconds))),
  ],
  async load(params, signal) {
    for (const [id, { at }] of detailsByID) if (Date.now() - at > maxUsesAge) detailsByID.delete(id)
    const page = await (params.sort ? sortedLeases(params, signal) : get("leases", params, signal).then(p => ({ ...p, items: p.leases })))
    const items = await Promise.all(page.items.map(async l => ({ ...l, uses: await usesOf(l.lease, params.contains, signal) })))
    return { ...page, items, rest: params.contains ? restPerLease * (page.looked ?? 0) : 0 }
  },
})

/**
 * leaseSection returns the card that lists the leases, and their facts for the totals of its page.
 * @type {(signal: AbortSignal) => Promise<{ card: HTMLElement, facts: HTMLElement[] }>}
 */
export async function leaseSection(signal) {
  const { leases, next_token: more } = (await firstLeases(signal)).data
  const footer = leases.length > 0 && h("p", { class: "soft pager" }, `"Used for" is updated every ${span(maxUsesAge)}.`)
  return {
    card: await leaseList({ total: more ? undefined : leases.length, empty: none("leases", seesAllLeases()), footer }),
    facts: [fact("Leases", (more ? "over " : "") + whole(leases.length), { note: !seesAllLeases() && "that you may see" })],
  }
}

export const section = "waits"
export const titleOf = () => "Leases"

export async function draw(_, signal) {
  const { card, facts } = await leaseSection(signal)
  return [h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("waits", "", "Locks and queues"), " › ", h("b", {}, "Leases")), totals(facts), card]
}
