// What the pages of a queue and of a job share: addresses, and the actions on a message.

import { actionButton, quoted } from "./actions.js"
import { call, Failure, get } from "./api.js"
import { addressOf, h, spaced } from "./dom.js"
import { encodeName } from "./names.js"
import { may } from "./permissions.js"

/**
 * @typedef {object} Message
 * @property {string} id changes with its state
 * @property {string} push_id
 * @property {"waiting" | "delayed" | "taken" | "dead"} state
 * @property {string} [name]
 * @property {string} [text] the beginning of its value, unless that is binary
 * @property {number} size of its whole value
 * @property {boolean} [expired]
 * @property {number} [next_revision]
 * @property {number} [revision] of a read that is no later than the message's
 */

// previewBytes is how much of a value is loaded with each refresh.
export const previewBytes = 120

/**
 * queuePath returns the path of a queue. Browsers resolve the segments "." and "..", but the same queue also has its name in braces.
 * @type {(queue: string) => string}
 */
export const queuePath = queue => "queues/" + encodeName(queue.replace(/^\.\.?$/, "{$&}"))

// The address of a queue can end with stateParam and the state whose messages it lists. Within a name, a "?" is encoded.
export const stateParam = "?state="

/** @type {(queue: string, state?: string) => string} */
export const addressOfQueue = (queue, state) => addressOf("queue", queue) + (state ? stateParam + state : "")

/** @type {(queue: string, state?: string, label?: unknown) => HTMLElement} */
export const queueLink = (queue, state, label = queue) => h("a", { href: addressOfQueue(queue, state) }, spaced(label))

// A command contains the queue's name only if every shell takes that as one plain argument.
export const asArgument = name => /^\w[\w./:-]*$/.test(name) ? name : "NAME"

/** @type {(queue: string, id: string, params: object, signal: AbortSignal) => Promise<Message | null>} */
export const findMessage = (queue, id, params, signal) => get(`${queuePath(queue)}/messages/${encodeName(id)}`, params, signal).catch(err => {
  if (err.reason !== "not_found") throw err
  return null
})

/**
 * findByID is findMessage for a text that need not be an ID.
 * @type {(queue: string, text: string, signal: AbortSignal) => Promise<Message | null>}
 */
export const findByID = async (queue, text, signal) => !/^[\da-f][\da-f.-]{12,99}$/.test(text) ? null : findMessage(queue, text, { preview: 0 }, signal).catch(err => {
  if (err.reason !== "invalid") throw err
  return null
})

// A job's address has its queue, a slash, and either an ID or namePrefix and its encoded name.
export const namePrefix = "name="

/** @type {(queue: string, name: string) => string} */
export const namedJob = (queue, name) => `${queue}/${namePrefix}${encodeName(name)}`

/** @type {(m: Message) => string} */
const describe = m => "job " + (m.name ? quoted(m.name) : m.text ? `${m.push_id} (${quoted(m.text)})` : m.push_id)

/** @type {(queue: string, m: Message, action: Partial<import("./actions.js").Action>) => HTMLButtonElement | null} */
const jobButton = (queue, m, action) => actionButton({ object: describe(m), id: m.id, allowed: may("queue", queue), ...action })

/**
 * cancelAsSeen cancels a running job, unless it has ended that attempt or got another next job since it was displayed.
 * @type {(queue: string, m: Message) => Promise<void>}
 */
async function cancelAsSeen(queue, m) {
  const body = JSON.stringify({ ids: [m.push_id], up_to_revision: m.revision ?? null })
  const { canceled, changed } = await call("POST", queuePath(queue) + "/cancel", { params: { running: true }, body })
  if (changed) throw new Failure(409, { message: "That attempt has ended, or the job has got a next job meanwhile." })
  if (canceled === 0) throw new Failure(404, { reason: "not_found" })
}

/**
 * jobActions returns the buttons that a message has in a list and on its page.
 * @type {(queue: string, m: Message) => (HTMLButtonElement | null)[]}
 */
export function jobActions(queue, m) {
  const path = queuePath(queue)
  if (m.state === "dead") {
    const explain = { not_found: "This dead letter no longer exists.", name_in_use: "Another job has its name. Retry it once that job has ended." }
    return [
      jobButton(queue, m, { label: "Retry", done: "retried", explain, run: () => call("POST", `${path}/dead/${m.id}/retry`) }),
      jobButton(queue, m, { label: "Drop", done: "dropped", kind: "danger", confirm: "This deletes it.", explain, run: () => call("DELETE", `${path}/dead/${m.id}`) }),
    ]
  }

  // Only a job that the user has seen running is aborted.
  const running = m.state === "taken" && !m.expired
  return [jobButton(queue, m, {
    label: "Cancel",
    done: "canceled",
    kind: "danger",
    confirm: running ? `This deletes it${m.name ? " and any next job" : ""}, and aborts its handler.` : "This deletes it.",
    explain: { not_found: "It is no longer in the queue.", in_flight: "A worker has taken it meanwhile." },
    run: () => running ? cancelAsSeen(queue, m) : call("POST", `${path}/${m.push_id}/cancel`),
  })]
}

/**
 * deliveryActions returns the buttons that end the current delivery of a taken message.
 * @type {(queue: string, m: Message) => (HTMLButtonElement | null)[]}
 */
export function deliveryActions(queue, m) {
  const path = `${queuePath(queue)}/${m.id}`, ended = "That attempt has already ended."
  const aborts = "Its worker aborts the handler at the next renewal."
  const explain = { not_found: ended, not_taken: ended }
  return [
    jobButton(queue, m, {
      label: "Release",
      done: "released",
      confirm: `${m.next_revision ? "Its next job takes its place." : "It returns to the queue without using up an attempt."} ${aborts}`,
      explain,
      run: () => call("POST", path + "/release"),
    }),
    jobButton(queue, m, {
      label: "Dead-letter",
      done: "dead-lettered",
      confirm: aborts,
      explain,
      run: () => call("POST", path + "/nack", { params: { max_attempts: 1 }, body: "dead-lettered in the dashboard" }),
    }),
  ]
}
