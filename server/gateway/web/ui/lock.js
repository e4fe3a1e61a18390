// The page of one lock, semaphore or election.

import { actionButton, quoted } from "./actions.js"
import { call, get } from "./api.js"
import { fact, h, link, totals } from "./dom.js"
import { firstLeases, leaseLink, seesAllLeases } from "./leases.js"
import { modeOf } from "./locks.js"
import { may } from "./permissions.js"
import { number, tableCard, text } from "./table.js"
import { ago, count, whole } from "./units.js"
import { bytesOf, valueView } from "./values.js"
import { wholeList } from "./wholelist.js"

/**
 * @typedef {import("./locks.js").Lock} Lock
 * @typedef {import("./locks.js").Ticket} Ticket
 */

export const section = "waits"
export const titleOf = name => "Lock " + [...name].slice(-60).join("")

/**
 * getLock returns a lock with all its tickets. The pages are no snapshot, so a ticket may have left before the last one is read.
 * @type {(signal: AbortSignal, name: string) => Promise<Lock>}
 */
async function getLock(signal, name) {
  const queue = []
  for (;;) {
    const page = await get("locks", { key: name, after: queue.at(-1)?.token }, signal)
    queue.push(...page.queue)
    if (!page.more) return { ...page, queue }
  }
}

// A large value costs as much as many tickets.
const bytesPerTicket = 1000
const wholeLock = wholeList(getLock, ({ queue }) => queue.reduce((n, t) => n + 1 + t.value_base64.length / bytesPerTicket, 0))

const maxInlineValue = 100

/** @type {(ticket: Ticket) => HTMLElement} */
function valueCell(ticket) {
  if (ticket.text?.length <= maxInlineValue) return h("code", { class: "message" }, ticket.text)
  const data = bytesOf(ticket.value_base64)
  return h("details", {}, h("summary", {}, count(data.length, "byte")), valueView(data, "value"))
}

// A token is the revision of its request.
const ticketColumns = [
  text("Owner", t => t.owner, owner => h("span", { class: "name", title: owner }, owner)),
  text("Value", t => t.text ?? t.value_base64, (_, t) => valueCell(t)),
  text("Mode", modeOf),
  text("Fencing token", t => t.token, token => h("code", {}, token)),
  text("Lease", t => t.lease, leaseLink),
  number("Requested", t => -t.token, (_, t) => ago(t.token)),
]

/**
 * releaseButton names the holder by its token, which no successor can have.
 * @type {(name: string, holder: Ticket) => HTMLElement}
 */
const releaseButton = (name, { owner, token }) => actionButton({
  label: "Release",
  object: `lock ${quoted(name)} held ${owner && `by ${quoted(owner)} `}with fencing token ${token}`,
  done: "released",
  kind: "danger",
  allowed: true,
  confirm: "The next waiter gets the lock, although this holder may still be working. Only its writes with the fencing token are then rejected.",
  explain: { not_held: "That holder no longer has the lock." },
  run: () => call("DELETE", "locks", { params: { key: name, token } }),
})

const key = ticket => ticket.token
const holderTable = tableCard({ kind: "all", title: "Holders", key, columns: [
  ...ticketColumns,
  number("Action", t => t.mayRelease ? 1 : null, (_, t) => releaseButton(t.lock, t)),
] })
const waiterTable = tableCard({ kind: "all", title: "Waiters", key, columns: [text("Place", t => t.place, whole), ...ticketColumns] })

/**
 * releaseRule returns whether the viewer may release a holder. Operators may release any, and other users only their own.
 * @type {(name: string, signal: AbortSignal) => Promise<(holder: Ticket) => boolean>}
 */
async function releaseRule(name, signal) {
  if (!may("lock", name)) return () => false
  if (may("operate")) return () => true
  if (seesAllLeases()) return () => false // the list does not tell which leases are the viewer's
  const own = new Set((await firstLeases(signal)).data.leases.map(l => l.lease))
  return holder => own.has(holder.lease)
}

export async function draw(name, signal) {
  const { data: lock, age } = await wholeLock(signal, name)
  const mayRelease = await releaseRule(name, signal)
  const holders = lock.queue.filter(t => t.held).map(t => ({ ...t, lock: name, mayRelease: mayRelease(t) }))
  const waiters = lock.queue.filter(t => !t.held).map((t, i) => ({ ...t, place: i + 1 }))

  const noHolder = lock.delayed ? "The last holder's lease has expired. No client gets the lock until its lock delay is over." : "No client holds this lock."
  return [
    h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("waits", "", "Locks"), " › ", h("b", {}, name)),
    totals(fact("State", holders.length > 0 ? "held" : lock.delayed ? "delayed" : "free", { note: holders.length > 0 && modeOf(holders[0]) }),
      fact("Holders", whole(holders.length)), fact("Waiters", whole(waiters.length))),
    age,
    holderTable(holders, "", null, noHolder),
    waiterTable(waiters, "", null, "No waiters."),
  ]
}
