// The list of locks.

import { get } from "./api.js"
import { fact, h, link } from "./dom.js"
import { leaseLink } from "./leases.js"
import { nameFromBase64 } from "./names.js"
import { mayAll, none } from "./permissions.js"
import { number, tableCard, text } from "./table.js"
import { sum, whole } from "./units.js"
import { wholeList } from "./wholelist.js"

/**
 * @typedef {{ token: number, held: boolean, shared: boolean, limit?: number, owner: string, lease: string, value: string, text?: string }} Ticket
 * @typedef {{ lock: string, queue: Ticket[], waiting: number, delayed: boolean, more?: boolean }} Lock
 */

/** @type {(ticket: Ticket) => string} */
export const modeOf = ticket => ticket.limit ? `semaphore of ${whole(ticket.limit)}` : ticket.shared ? "shared" : "exclusive"

/** @type {(signal: AbortSignal) => Promise<Lock[]>} */
async function getLocks(signal) {
  const { locks } = await get("locks", {}, signal)
  return locks.map(l => l.lock_base64 ? { ...l, lock: nameFromBase64(l.lock_base64) } : l)
}

// allLocks gets the locks that the viewer may see, with their holders.
export const allLocks = wholeList(getLocks, locks => sum(locks.map(l => Math.max(1, l.queue.length))))

/**
 * holderColumn shows a field of the first holder. The filter covers that of all.
 * @type {(title: string, field: keyof Ticket, format: (value: any, lock: Lock) => Node) => import("./table.js").Column<Lock>}
 */
const holderColumn = (title, field, format) => text(title, l => l.queue.map(t => t[field]).join(" "), (_, l) => format(l.queue[0][field], l))

/** @type {(owner: string, lock: Lock) => HTMLElement} */
const holders = (owner, { queue, more }) => h("span", { class: "name", title: owner }, owner || "(unnamed)",
  queue.length > 1 && ` and ${more ? "over " : ""}${whole(queue.length - 1)} more`)

const lockTable = tableCard({ kind: "all", title: "Locks", columns: [
  text("Lock", l => l.lock, lock => h("b", { class: "name", title: lock }, link("lock", lock))),
  text("Mode", l => l.queue.length > 0 ? modeOf(l.queue[0]) : l.delayed ? "lock delay" : null),
  holderColumn("Holder", "owner", holders),
  holderColumn("Fencing token", "token", token => h("code", {}, token)),
  holderColumn("Lease", "lease", leaseLink),
  number("Waiters", l => l.waiting),
] })

/**
 * lockSection returns the card that lists the locks, and their facts for the totals of its page. query presets the filter.
 * @type {(query: string, signal: AbortSignal) => Promise<{ card: HTMLElement, facts: HTMLElement[] }>}
 */
export async function lockSection(query, signal) {
  const { data: locks, age } = await allLocks(signal)
  const seesAll = mayAll("lock"), note = !seesAll && "that you may see"
  return {
    card: lockTable(locks.toSorted((a, b) => b.waiting - a.waiting), query, age, none("locks", seesAll)),
    facts: [fact("Locks", whole(locks.length), { note }), fact("Waiters", whole(sum(locks.map(l => l.waiting))), { note })],
  }
}
