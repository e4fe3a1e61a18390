// The list of queues.

import { cachedGet } from "./api.js"
import { button, card, fact, h, link, pending, state } from "./dom.js"
import { number, tableCard, text } from "./table.js"
import { span, sum, whole } from "./units.js"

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

/**
 * queueSection returns the card that lists the queues, and their facts for the totals of its page.
 * @type {() => Promise<{ card: HTMLElement, facts: HTMLElement[] }>}
 */
export async function queueSection() {
  const request = await getQueues()
  const { queues, more } = request.data ?? {}
  const waiting = queues && (more || queueTokens.length > 0 ? "≥ " : "") + whole(sum(queues.map(q => q.waiting)))
  return { card: queueCard(request), facts: [fact("Waiting messages", waiting)] }
}
