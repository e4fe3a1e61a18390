// The search for jobs. They have no index across queues, so it looks in each of a limited number of queues.

import { get } from "./api.js"
import { addressOf, card, h, hint } from "./dom.js"
import { findByID, namedJob, queuePath } from "./messages.js"
import { may, queuePrefix } from "./permissions.js"
import { sum } from "./units.js"

export const maxSearchedQueues = 25

// restPerQueue is how long the results rest before the search is repeated, in ms.
const restPerQueue = 1000

/**
 * findInQueue returns the jobs whose whole name or ID is a text. bytes is the size of the dead letters that it has examined.
 * @type {(queue: { queue: string, dead: number }, text: string, signal: AbortSignal) => Promise<{ matches: import("./search.js").Match[], bytes: number }>}
 */
async function findInQueue({ queue, dead }, text, signal) {
  const [named, withID, letters] = await Promise.all([
    get(queuePath(queue) + "/job", { job: text }, signal).catch(err => {
      if (err.reason !== "invalid") throw err // no job can have this name
    }),
    findByID(queue, text, signal),
    dead > 0 ? get(queuePath(queue) + "/dead", { contains: text, preview: 0 }, signal) : { messages: [] },
  ])

  const match = (name, state) => ({ name, label: text, note: `${state} in queue ${queue}` })
  return {
    matches: [
      named && named.state !== "none" && match(namedJob(queue, text), named.state),
      withID && match(`${queue}/${withID.id}`, withID.state),
      ...letters.messages.filter(m => m.name === text).map(m => match(`${queue}/${m.id}`, "dead")),
    ].filter(Boolean),
    bytes: letters.looked_bytes ?? 0,
  }
}

/** @type {(text: string, signal: AbortSignal) => Promise<{ matches: import("./search.js").Match[], rest: number, looked_bytes: number }>} */
export async function searchJobs(text, signal) {
  // A name that is not UTF-8 arrives quoted, and may then belong to a queue that the viewer cannot read.
  const queues = (await get("queues", { limit: maxSearchedQueues }, signal)).queues.filter(q => may("read", queuePrefix(q.queue)))
  const found = await Promise.all(queues.map(queue => findInQueue(queue, text, signal)))
  // The search for an ID reads the keys of all messages. Each adds a millisecond.
  const messages = sum(queues.map(q => q.waiting + q.delayed + q.taken + q.dead))
  return { matches: found.flatMap(f => f.matches), rest: restPerQueue * queues.length + messages, looked_bytes: sum(found.map(f => f.bytes)) }
}

/**
 * jobFinder returns a form that looks for a job in the queue that the user names.
 * @type {(text: string) => HTMLElement}
 */
export const jobFinder = text => card("all", "Looking for a job?", null, h("form", { onsubmit: e => {
  e.preventDefault()
  location.hash = addressOf("job", namedJob(e.currentTarget.elements.queue.value.trim(), text))
} }, hint(`Only the first ${maxSearchedQueues} queues were searched for a job with this name or ID. To look in another one, enter its name.`),
  h("label", { class: "field" }, "Queue", h("input", { name: "queue", required: true, autocomplete: "off", spellcheck: "false", autocapitalize: "off" })),
  h("button", {}, "Find the job")))
