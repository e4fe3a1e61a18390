// How the status and the errors of queues are shown, and the overview's card of late queues.

import { card, h, link, state } from "./dom.js"
import { nameFromBase64 } from "./names.js"
import { count, span, whole } from "./units.js"

/**
 * @typedef {{ queue: string, queue_base64?: string }} Named
 * @typedef {{ status: string, queues: (Named & { seconds: number })[], others: number }} LateQueues
 */

/**
 * queueNameOf returns the name of a queue in a response.
 * @type {(item: Named) => string}
 */
export const queueNameOf = item => item.queue_base64 ? nameFromBase64(item.queue_base64) : item.queue

// lateStatuses has the most severe status first.
export const lateStatuses = {
  failing: { title: "Failing", tone: "bad", meaning: "its last three attempts have failed" },
  no_worker: { title: "No worker", tone: "bad", meaning: "no worker takes its jobs" },
  behind: { title: "Behind", tone: "warn", meaning: "its workers do not keep up" },
  paused: { title: "Paused", tone: "warn", meaning: "it delivers no jobs" },
}

/** @type {(status: string) => HTMLElement} */
export const statusLabel = status => status in lateStatuses ? state(lateStatuses[status].tone, lateStatuses[status].title) : h("span", { class: "soft" }, "OK")

/**
 * errorCell shows the telling part of an error, and the worker on which it has occurred.
 * @type {(error?: string, summary?: string, worker?: string) => HTMLElement}
 */
export const errorCell = (error, summary, worker) => h("div", { class: "error" }, h("span", { class: "name", title: summary ?? error }, summary ?? error),
  worker && h("span", { class: "name soft", title: worker }, "on ", worker))

const maxNamed = 5

/** @type {(late: LateQueues) => HTMLElement} */
function lateLine({ status, queues, others }) {
  const named = queues.slice(0, maxNamed), rest = others + queues.length - named.length
  return h("div", {}, h("dt", {}, statusLabel(status)), h("dd", {},
    named.map(q => h("span", {}, link("queue", queueNameOf(q)), q.seconds > 0 && h("span", { class: "soft" }, ` (${span(1000 * q.seconds)})`))),
    named.length === 0 ? h("span", { class: "soft" }, `at least ${count(rest, "queue")} that you may not see`)
      : rest > 0 && link("queues", "", `and at least ${whole(rest)} more`)))
}

/** @type {(late: LateQueues[]) => HTMLElement | false} */
export const lateQueuesCard = late => late.length > 0 && card("all", "Late queues", null, h("dl", { class: "late" }, late.map(lateLine)))

/**
 * lateQueuesText returns a clause for the overview's headline.
 * @type {(late: LateQueues[]) => string}
 */
export const lateQueuesText = ([first, second]) => second || first.queues.length + first.others > 1 ? "some queues are late" : "a queue is late"
