// What the pages of a queue and of a job share: addresses, and the actions on a message.

import { actionButton, quoted } from "./actions.js"
import { call } from "./api.js"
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
 */

// previewBytes is how much of a value is loaded with each refresh.
export const previewBytes = 120

/**
 * queuePath returns the path of a queue. Browsers resolve the segments "." and "..", but the same queue also has its name in braces.
 * @type {(queue: string) => string}
 */
export const queuePath = queue => "queues/" + encodeName(queue.replace(/^\.\.?$/, "{$&}"))

// A job's address has its queue, a slash, and either an ID or namePrefix and its encoded name.
export const namePrefix = "name="

/** @type {(queue: string, name: string) => string} */
export const namedJob = (queue, name) => `${queue}/${namePrefix}${encodeName(name)}`

/** @type {(m: Message) => string} */
const describe = m => "job " + (m.name ? quoted(m.name) : m.text ? `${m.push_id} (${quoted(m.text)})` : m.push_id)

/** @type {(queue: string, m: Message, action: Partial<import("./actions.js").Action>) => HTMLButtonElement | null} */
const jobButton = (queue, m, action) => actionButton({ object: describe(m), id: m.id, allowed: may("queue", queue), ...action })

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
    run: () => call("POST", `${path}/${m.push_id}/cancel`, { params: { running } }),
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
