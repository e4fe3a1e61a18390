import { cachedGet, get } from "./api.js"
import { button, card, commandCard, fact, h, link, name, pending, state, totals } from "./dom.js"
import { plainName } from "./keyspaces.js"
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

const queueTable = tableCard({ kind: "all", title: "Queues", empty: "No queued messages.", columns: [
  text("Queue", q => q.queue, queue => h("b", { class: "message" }, link("queue", queue))),
  number("Waiting", q => q.waiting),
  number("Oldest", q => q.oldest_age_s, seconds => span(1000 * seconds)),
  number("Delayed", q => q.delayed),
  number("Taken", q => q.taken),
  number("Dead letters", q => q.dead, (n, q) => n > 0 ? link("queue", q.queue, state("warn", whole(n))) : "0"),
] })

// Each listed queue costs the cluster a transaction, so the long list is loaded only on request, and less often.
const maxQueues = 1000
let wantsAllQueues = false
// queueTokens leads from the first batch to the displayed one.
let queueTokens = []

const getQueues = () => wantsAllQueues
  ? cachedGet(`queues?limit=${maxQueues}&token=${queueTokens.at(-1) ?? ""}`, 30_000)
  : cachedGet("queues", 5000)

function queueCard(request) {
  if (!request.data) return card("all", "Queues", null, pending(request))
  const { queues, next_token: next } = request.data
  const go = tokens => async () => {
    wantsAllQueues = true
    queueTokens = tokens
    queueCard(await getQueues())
  }
  const covered = queueTokens.length > 0 ? `batch ${queueTokens.length + 1} of the` : `the first ${whole(queues.length)}`
  return queueTable(queues, "", (next || queueTokens.length > 0) && h("p", { class: "pager" },
    h("span", { class: "soft" }, `The table and its filter cover ${covered} queues by name.`),
    wantsAllQueues ? [
      h("button", { disabled: queueTokens.length === 0, onclick: go(queueTokens.slice(0, -1)) }, "Previous " + whole(maxQueues)),
      h("button", { disabled: !next, onclick: go([...queueTokens, next]) }, "Next " + whole(maxQueues)),
    ] : button("Load up to " + whole(maxQueues), go([]))))
}

export async function draw(query, signal) {
  const [{ locks }, leases, request] = await Promise.all([get("locks", {}, signal), getLeases(signal), getQueues()])
  const { queues, more } = request.data ?? {}
  for (const [id, uses] of usesByLease) if (Date.now() - uses.loadedAt > 2 * maxUsesAge) usesByLease.delete(id)
  return [
    totals(fact("Locks", whole(locks.length)), fact("Waiters", whole(sum(locks.map(l => l.waiting)))),
      fact("Waiting messages", queues && (more || queueTokens.length > 0 ? "≥ " : "") + whole(sum(queues.map(q => q.waiting)))), fact("Leases", leaseCount(leases))),
    lockTable(locks.toSorted((a, b) => b.waiting - a.waiting), query),
    queueCard(request),
    leaseCard(leases),
    commandCard("all", {
      "Show holders and waiters": "kvctl lock show NAME",
      "Force-release a lock": "kvctl lock release NAME --force",
      "List dead letters": "kvctl queue dead list NAME",
      "Inspect a lease": "kvctl lease ttl ID",
    }),
  ]
}
