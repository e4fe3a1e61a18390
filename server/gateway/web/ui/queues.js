// The list of queues, and the page of those that have a prefix.

import { call, withMaxTimeout } from "./api.js"
import { card, fact, h, link, state, totals } from "./dom.js"
import { queueLink } from "./messages.js"
import { mayAll, none } from "./permissions.js"
import { errorCell, lateStatuses, queueNameOf, statusLabel } from "./queuestatus.js"
import { number, pagedCard, sortedBy, table, text } from "./table.js"
import { count, span, sum, whole } from "./units.js"

/**
 * @typedef {{ total: number, total_waiting: number, total_delayed: number, total_taken: number, total_dead: number, late?: Record<string, number> }} Totals
 */

export const section = "waits"
export const titleOf = prefix => ("Queues " + prefix.slice(-60)).trim()

/**
 * getQueues returns a page of queues. Sorting or filtering them is a scan of all that have the prefix.
 * @type {(params: object, signal: AbortSignal) => Promise<any>}
 */
export const getQueues = (params, signal) => call("GET", "queues", withMaxTimeout({ params, signal }))

/**
 * latest is the last response. It outlasts a change of the list's page or order, so that the cards above the list stay in place.
 * @type {(Totals & { prefixes?: object[], prefix: string, isFiltered: boolean }) | null}
 */
let latest = null
addEventListener("hashchange", () => { latest = null })

const list = pagedCard({
  kind: "all",
  title: "Queues",
  columns: [
    sortedBy("queue", text("Queue", queueNameOf, queue => h("b", { class: "message" }, link("queue", queue)))),
    { ...sortedBy("status", text("Status", q => q.status, statusLabel)), descends: true },
    sortedBy("waiting", number("Waiting", q => q.waiting)),
    sortedBy("oldest_age_s", number("Oldest", q => q.oldest_age_s, seconds => span(1000 * seconds))),
    sortedBy("delayed", number("Delayed", q => q.delayed)),
    sortedBy("taken", number("Taken", q => q.taken)),
    sortedBy("dead", number("Dead letters", q => q.dead, (n, q) => n > 0 ? queueLink(queueNameOf(q), "dead", state("warn", whole(n))) : "0")),
    text("Last error", q => q.last_error, (error, q) => errorCell(error, q.last_error_summary)),
  ],
  async load(params, signal, prefix) {
    const page = await getQueues({ ...params, prefix, sort: params.sort || "-status" }, signal)
    latest = { ...page, prefix, isFiltered: params.contains !== "" }
    return { ...page, items: page.queues }
  },
})

/** @type {(late?: Record<string, number>) => [string, string][]} the tone and the text of each count */
const lateCounts = (late = {}) => Object.entries(lateStatuses).filter(([status]) => late[status] > 0)
  .map(([status, { tone, title }]) => [tone, `${whole(late[status])} ${title.toLowerCase()}`])

// Unless a queue is late or has dead letters, the worst one is arbitrary.
const isNotable = q => q.status in lateStatuses || q.dead > 0

const prefixColumns = [
  text("Prefix", p => p.prefix, prefix => h("b", { class: "message" }, link("queues", prefix))),
  number("Queues", p => p.total),
  text("Late", p => p.late, late => h("span", { class: "stack" }, lateCounts(late).map(([tone, label]) => state(tone, label)))),
  number("Waiting", p => p.total_waiting),
  number("Delayed", p => p.total_delayed),
  number("Taken", p => p.total_taken),
  number("Dead letters", p => p.total_dead),
  text("Worst queue", p => isNotable(p.worst) ? p.worst : null, q => h("div", {},
    h("span", { class: "message" }, link("queue", queueNameOf(q))), q.last_error && errorCell(q.last_error, q.last_error_summary))),
]

/**
 * queueSection returns the cards that list the queues with a prefix, and their facts for the totals of its page.
 * @type {(prefix?: string) => Promise<{ card: unknown[], facts: HTMLElement[] }>}
 */
export async function queueSection(prefix = "") {
  const seesAll = mayAll("read", "queue/")
  const queues = await list({ scope: prefix, empty: none(prefix ? "queues with this prefix" : "queues", seesAll) })
  const page = latest?.prefix === prefix ? latest : null, late = lateCounts(page?.late)
  const note = page ? "in " + count(page.total, page.isFiltered ? "matching queue" : "queue") + (seesAll ? "" : " that you may see") : "…"
  return {
    card: [
      page?.prefixes && card("all", "Prefixes", page.isFiltered ? "of the matching queues" : "that many queues share, worst first", table(prefixColumns, page.prefixes)),
      queues,
    ],
    facts: [
      fact("Late queues", page && whole(sum(Object.values(page.late ?? {}))), { note: late.map(([, label]) => label.replaceAll(" ", "\u00a0")).join(", "), tone: late[0]?.[0] }),
      fact("Waiting messages", page && whole(page.total_waiting), { note }),
      fact("Dead letters", page && whole(page.total_dead), { note, tone: page?.total_dead > 0 && "warn" }),
    ],
  }
}

export async function draw(prefix) {
  const { card: cards, facts } = await queueSection(prefix)
  return [
    h("nav", { class: "path", "aria-label": "Breadcrumb" },
      prefix ? [link("queues", "", "Queues"), " › ", h("b", {}, prefix + "…")] : [link("waits", "", "Locks and queues"), " › ", h("b", {}, "Queues")]),
    totals(facts, fact("Delayed", latest && whole(latest.total_delayed)), fact("Taken", latest && whole(latest.total_taken))),
    cards,
  ]
}
