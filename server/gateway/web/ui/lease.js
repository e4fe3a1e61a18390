// The page of one lease.

import { card, fact, h, hint, link, totals } from "./dom.js"
import { plainName } from "./keyspaces.js"
import { getLease, seesAllLeases, timeLeft } from "./leases.js"
import { tableCard, text } from "./table.js"
import { ago, span, whole } from "./units.js"
import { wholeList } from "./wholelist.js"

export const section = "waits"
export const titleOf = id => "Lease " + id

const linkTo = page => (label, item) => h("span", { class: "name", title: item }, link(page, item, label))
const keyTable = tableCard({ kind: "half", title: "Keys", empty: "No keys are attached.", key: String, columns: [text("Key", plainName, linkTo("keys"))] })
const lockTable = tableCard({ kind: "half", title: "Locks", empty: "No locks are held or awaited.", columns: [text("Lock", String, linkTo("lock"))] })

/**
 * getWholeLease returns a lease with all its keys and locks.
 * @type {typeof getLease}
 */
async function getWholeLease(signal, id) {
  const pages = []
  for (;;) {
    const page = await getLease(signal, id, pages.at(-1)?.next_token)
    if (!page) return null
    pages.push(page)
    if (!page.next_token) return { ...page, keys: pages.flatMap(p => p.keys).sort(), locks: pages.flatMap(p => p.locks) }
  }
}

const wholeLease = wholeList(getWholeLease, lease => lease ? lease.keys.length + lease.locks.length : 0)

/** @type {() => HTMLElement} */
const notFound = () => seesAllLeases() ? card("all", "Lease not found", null, hint("It has expired, was revoked, or never existed."))
  : card("all", "No such lease that you may see", null, hint("It may belong to another user. Seeing their leases requires the operate role."))

export async function draw(id, signal) {
  const path = h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("leases", "", "Leases"), " › ", h("b", {}, id))
  const { data: lease, age } = await wholeLease(signal, id)
  if (!lease) return [path, notFound()]

  const { keys, locks } = lease
  return [
    path,
    totals(fact("Expires in", timeLeft(lease), { note: !lease.ending && "unless it is renewed" }), fact("TTL", span(1000 * lease.ttl_s)),
      fact("Granted", ago(lease.revision)), fact("Keys", whole(keys.length)), fact("Locks", whole(locks.length))),
    age,
    keyTable(keys),
    lockTable(locks),
  ]
}
