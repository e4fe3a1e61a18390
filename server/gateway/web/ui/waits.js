import { get } from "./api.js"
import { commandCard, fact, h, link, name, totals } from "./dom.js"
import { plainName } from "./keyspaces.js"
import { queueSection } from "./queues.js"
import { number, tableCard, text } from "./table.js"
import { span, sum, whole } from "./units.js"

export const refreshes = true

const ofHolders = field => lock => lock.queue.filter(t => t.held).map(t => t[field]).join(", ")
const code = value => h("code", { class: "wrap" }, value)
const seconds = n => span(1000 * n)

const leaseLink = id => code(link("lease", id))

// usesByLease has the first lock or key of each lease that has been displayed. Each costs a request, so it is kept for a
// while, and appears with the next refresh.
const usesByLease = new Map()
const maxUsesAge = 30_000

function describeLease(id) {
  const uses = usesByLease.get(id) ?? { loadedAt: 0 }
  usesByLease.set(id, uses)
  if (Date.now() - uses.loadedAt > maxUsesAge) {
    uses.loadedAt = Date.now()
    get("leases/" + id).then(({ locks, keys, more }) => {
      const [first = "unused", ...others] = [...locks.map(lock => "lock " + lock), ...keys.map(key => "key " + plainName(key))]
      uses.text = others.length > 0 ? `${first} and ${more ? "over " : ""}${whole(others.length)} more` : first
    }).catch(() => { uses.text = null })
  }
  return h("div", {}, leaseLink(id), h("div", { class: "soft name" }, uses.text?.slice(0, 100)))
}

const lockTable = tableCard({ kind: "all", title: "Locks", empty: "No locks are held.", columns: [
  text("Lock", l => l.lock, name),
  text("Holder", ofHolders("owner"), owners => h("span", { class: "name", title: owners }, owners)),
  text("Fencing token", ofHolders("token"), code),
  text("Lease", ofHolders("lease"), ids => h("span", {}, ids.split(", ").map(id => [leaseLink(id), " "]))),
  number("Waiters", l => l.waiting),
] })

const leaseTable = tableCard({ kind: "all", title: "Leases", empty: "No active leases.", columns: [
  text("Lease", l => l.lease, describeLease),
  number("Expires in", l => l.left_s, seconds),
  number("TTL", l => l.ttl_s, seconds),
] })

// The table sorts and filters one batch of leases at a time. leaseTokens leads from the first batch to the displayed one.
const leaseBatch = 1000
let leaseTokens = []

const getLeases = signal => get("leases", { limit: leaseBatch, token: leaseTokens.at(-1) }, signal)

function leaseCard({ leases, next_token: next }) {
  const go = tokens => () => {
    leaseTokens = tokens
    getLeases().then(leaseCard, () => {}) // the next refresh reports an error
  }
  const footer = (next || leaseTokens.length > 0) && h("p", { class: "pager" },
    h("span", { class: "soft" }, `Batch ${leaseTokens.length + 1}, by lease ID`),
    h("button", { disabled: leaseTokens.length === 0, onclick: go(leaseTokens.slice(0, -1)) }, "Previous " + whole(leaseBatch)),
    h("button", { disabled: !next, onclick: go([...leaseTokens, next]) }, "Next " + whole(leaseBatch)))
  return leaseTable(leases.toSorted((a, b) => a.left_s - b.left_s), "", footer)
}

const leaseCount = ({ leases, next_token: next }) =>
  (next || leaseTokens.length > 0 ? "≥ " : "") + whole(leaseBatch * leaseTokens.length + leases.length)

export async function draw(query, signal) {
  const [{ locks }, leases, queues] = await Promise.all([get("locks", {}, signal), getLeases(signal), queueSection()])
  for (const [id, uses] of usesByLease) if (Date.now() - uses.loadedAt > 2 * maxUsesAge) usesByLease.delete(id)
  return [
    totals(fact("Locks", whole(locks.length)), fact("Waiters", whole(sum(locks.map(l => l.waiting)))),
      queues.facts, fact("Leases", leaseCount(leases))),
    lockTable(locks.toSorted((a, b) => b.waiting - a.waiting), query),
    queues.card,
    leaseCard(leases),
    commandCard("all", {
      "Show holders and waiters": "kvctl lock show NAME",
      "Force-release a lock": "kvctl lock release NAME --force",
      "List dead letters": "kvctl queue dead list NAME",
      "Inspect a lease": "kvctl lease ttl ID",
    }),
  ]
}
