// The list of leases.

import { get } from "./api.js"
import { fact, h, link } from "./dom.js"
import { plainName } from "./keyspaces.js"
import { encodeName, nameFromBase64 } from "./names.js"
import { may, none } from "./permissions.js"
import { number, pagedCard, text } from "./table.js"
import { span, whole } from "./units.js"
import { wholeList } from "./wholelist.js"

/**
 * @typedef {{ lease: string, ttl_s: number, left_s: number, ending: boolean }} Lease
 * @typedef {Lease & { keys: string[], locks: string[], more?: boolean }} LeaseDetails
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
 * getLease returns a lease with the exact names of its keys and locks, or null if the viewer has no such lease to see.
 * @type {(signal: AbortSignal, id: string) => Promise<LeaseDetails | null>}
 */
export async function getLease(signal, id) {
  try {
    const lease = await get("leases/" + encodeName(id), {}, signal)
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

const leaseList = pagedCard({
  kind: "all",
  title: "Leases",
  columns: [
    text("Lease", l => l.lease, leaseLink),
    text("Used for", l => l.uses, describeUses),
    number("Expires in", l => l.left_s, (_, l) => timeLeft(l)),
    number("TTL", l => l.ttl_s, seconds => span(1000 * seconds)),
  ],
  async load({ contains, token, limit }, signal) {
    for (const [id, { at }] of detailsByID) if (Date.now() - at > maxUsesAge) detailsByID.delete(id)
    const page = await get("leases", { contains, token, limit }, signal)
    const items = await Promise.all(page.leases.map(async l => ({ ...l, uses: await usesOf(l.lease, contains, signal) })))
    return { ...page, items, rest: restPerLease * (page.looked ?? 0) }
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
