// The list of queues.

import { call, withMaxTimeout } from "./api.js"
import { fact, h, link, state } from "./dom.js"
import { nameFromBase64 } from "./names.js"
import { mayAll, none } from "./permissions.js"
import { number, pagedCard, sortedBy, text } from "./table.js"
import { count, span, whole } from "./units.js"

/**
 * queueNameOf returns the name of a queue in a list.
 * @type {(item: { queue: string, queue_base64?: string }) => string}
 */
export const queueNameOf = item => item.queue_base64 ? nameFromBase64(item.queue_base64) : item.queue

/**
 * getQueues returns a page of queues. Sorting or filtering them is a scan of all.
 * @type {(params: object, signal: AbortSignal) => Promise<any>}
 */
export const getQueues = (params, signal) => call("GET", "queues", withMaxTimeout({ params, signal }))

const list = pagedCard({
  kind: "all",
  title: "Queues",
  columns: [
    sortedBy("queue", text("Queue", queueNameOf, queue => h("b", { class: "message" }, link("queue", queue)))),
    sortedBy("paused", number("Delivery", q => Number(q.paused), paused => paused ? state("warn", "paused") : h("span", { class: "soft" }, "active"))),
    sortedBy("waiting", number("Waiting", q => q.waiting)),
    sortedBy("oldest_age_s", number("Oldest", q => q.oldest_age_s, seconds => span(1000 * seconds))),
    sortedBy("delayed", number("Delayed", q => q.delayed)),
    sortedBy("taken", number("Taken", q => q.taken)),
    sortedBy("dead", number("Dead letters", q => q.dead, (n, q) => n > 0 ? link("queue", queueNameOf(q), state("warn", whole(n))) : "0")),
  ],
  async load(params, signal) {
    const page = await getQueues({ ...params, sort: params.sort || "-dead" }, signal)
    return { ...page, items: page.queues, isFiltered: params.contains !== "" }
  },
})

/**
 * queueSection returns the card that lists the queues, and their facts for the totals of its page.
 * @type {() => Promise<{ card: HTMLElement, facts: HTMLElement[] }>}
 */
export async function queueSection() {
  const seesAll = mayAll("read", "queue/")
  const card = await list({ empty: none("queues", seesAll) })
  const page = list.response()
  const note = page ? "in " + count(page.total, page.isFiltered ? "matching queue" : "queue") + (seesAll ? "" : " that you may see") : "…"
  return { card, facts: [
    fact("Waiting messages", page && whole(page.total_waiting), { note }),
    fact("Dead letters", page && whole(page.total_dead), { note, tone: page?.total_dead > 0 && "warn" }),
  ] }
}
