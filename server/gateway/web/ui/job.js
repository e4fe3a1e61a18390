// The page of one job. It follows the job through its states.

import { actionButton, quoted } from "./actions.js"
import { call, Failure, get } from "./api.js"
import { addressOf, card, commandCard, drawnFrom, fact, h, hint, lines, link, loading, totals } from "./dom.js"
import { asArgument, deliveryActions, findByID, findMessage, jobActions, namedJob, namePrefix, previewBytes, queueLink, queuePath } from "./messages.js"
import { decodeName } from "./names.js"
import { may, queuePrefix } from "./permissions.js"
import { backToQueue } from "./queue.js"
import { lateStatuses } from "./queuestatus.js"
import { dateTime, span, whole } from "./units.js"
import { bytesOf, valueView } from "./values.js"

/**
 * @typedef {import("./messages.js").Message} Message
 * @typedef {{ text?: string, value_base64?: string, priority: number, due?: string }} Content
 */

/**
 * followed is what the page has loaded. Values do not change, so each is loaded once, and a job that is gone does not return.
 * @type {{ message?: Message, value?: HTMLElement, next?: HTMLElement, nextRevision?: number, isGone?: boolean }}
 */
let followed = {}
addEventListener("hashchange", () => { followed = {} })

/** @type {(address: string) => { queue: string, id: string, name: string | false }} */
function parse(address) {
  const slash = address.lastIndexOf("/"), id = address.slice(slash + 1)
  return { queue: address.slice(0, Math.max(slash, 0)), id, name: id.startsWith(namePrefix) && decodeName(id.slice(namePrefix.length)) }
}

export const section = "waits"

/** @type {(address: string) => string} */
export const titleOf = address => "Job in " + parse(address).queue.slice(-60)

/** @type {(queue: string, title: unknown, actions?: unknown) => HTMLElement} */
const heading = (queue, title, actions) => h("div", { class: "toolbar" },
  h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("queues", "", "Queues"), " › ", backToQueue(queue), " › ", h("b", {}, title)),
  h("p", { class: "actions" }, actions))

/** @type {(title: string, time?: string) => HTMLElement} */
function timeFact(title, time) {
  const ahead = new Date(time) - Date.now()
  return fact(title, time && (ahead > 0 && title === "Due" ? "in " + span(ahead) : span(Math.max(0, -ahead)) + " ago"), { note: time && dateTime(time) })
}

/** @type {(content: Content, fileName: string) => HTMLElement} */
const viewOf = (content, fileName) => valueView(content.text == null ? bytesOf(content.value_base64 ?? "") : new TextEncoder().encode(content.text), fileName)

/** @type {(queue: string, id: string) => HTMLElement} */
function redirect(queue, id) {
  location.replace(addressOf("job", `${queue}/${id}`))
  return loading()
}

/**
 * drawName leads to the job that has a name, or else that ID. A next job has no ID until a worker looks for a message.
 * @type {(queue: string, name: string, signal: AbortSignal) => Promise<unknown>}
 */
async function drawName(queue, name, signal) {
  const visit = followed, job = await get(queuePath(queue) + "/job", { job: name }, signal)
  if (job.push_id) return redirect(queue, job.push_id)
  if (job.state === "none") {
    const withID = !visit.isGone && await findByID(queue, name, signal)
    if (withID) return redirect(queue, withID.id)
    visit.isGone = true
    return [heading(queue, name), card("all", "No job has this name or ID", null,
      hint(["A dead letter frees its name. To find one, filter the ", queueLink(queue, "dead", "dead letters of the queue"), "."]))]
  }

  const cancel = actionButton({
    label: "Cancel",
    object: "job " + quoted(name),
    done: "canceled",
    kind: "danger",
    confirm: "This deletes it.",
    allowed: may("queue", queue) && (queue + name).isWellFormed(), // the names in a transaction are UTF-8
    async run() {
      // Without the condition, this would cancel whichever job has the name.
      const isSame = { job: { queue, name, state: job.state, mod_revision: job.mod_revision } }
      const { succeeded } = await call("POST", "txn", { body: `{"if": ${JSON.stringify([isSame])}, "then": ${JSON.stringify([{ cancel: { queue, name } }])}}` })
      if (!succeeded) throw new Failure(409, { message: "It has joined the queue, or was replaced or canceled meanwhile." })
    },
  })
  return [
    heading(queue, name, cancel),
    totals(fact("State", "Next job", { note: "joins the queue at the next pop" }), timeFact("Since", job.since), timeFact("Due", job.due), fact("Priority", job.priority)),
    card("all", "Value", null, viewOf(job, name)),
  ]
}

/** @type {(m: Message) => HTMLElement} */
function stateFact(m) {
  if (m.expired) return fact("State", "Timed out", { tone: "warn", note: "waits for another worker" })
  return fact("State", { waiting: "Waiting", delayed: "Delayed", taken: "Taken", dead: "Dead letter" }[m.state], { tone: m.state === "dead" && "warn" })
}

/** @type {(m: Message) => HTMLElement} */
const workerFact = m => m.worker || !m.failed_by || m.state === "taken" ? fact("Worker", m.worker) : fact("Worker", m.failed_by, { note: "of the last failure" })

/**
 * commandsFor returns the commands for a message's state. Those that end a delivery need its ID, and not the one in the heading.
 * @type {(queue: string, m: Message) => Record<string, string>}
 */
function commandsFor(queue, m) {
  const command = (verb, id) => `kvctl queue ${verb} ${asArgument(queue)} ${id}`
  if (m.state === "dead") return { "Retry this job": command("dead retry", m.push_id), "Drop it": command("dead drop", m.push_id) }
  if (m.state !== "taken" || m.expired) return { "Cancel this job": command("cancel", m.push_id) }
  return { "Cancel this job": command("cancel", m.push_id + " --running"), "Release it": command("release", m.id) }
}

/** @type {(queue: string, last?: Message) => HTMLElement} */
const goneCard = (queue, last) => card("all", "This job is no longer in the queue", null,
  hint("It was acknowledged, canceled, replaced, dropped or purged." + (last ? ` It was ${last.state} when this page last found it.` : "")),
  last?.name && h("p", {}, link("job", namedJob(queue, last.name), "Show the job that has its name now")))

/** @type {(address: string, signal: AbortSignal) => Promise<unknown>} */
export async function draw(address, signal) {
  const { queue, id, name } = parse(address), job = followed
  if (name) return drawName(queue, name, signal)

  // In this order: an action up to the depth's revision must not reach a change that the message lacks.
  const depth = job.isGone ? null : await get(queuePath(queue), {}, signal)
  // Its latest ID spares the node a scan of the queue.
  const m = job.isGone ? null : await findMessage(queue, job.message?.id ?? id, { preview: previewBytes }, signal)
  if (m && !job.value) {
    const content = await findMessage(queue, m.id, {}, signal)
    job.value = content && card("all", "Value", null, viewOf(content, m.name ?? m.push_id))
  }
  if (!m && !job.isGone) {
    // A worker for dead letters moves them to the queue's companion.
    const companion = queuePrefix(queue).slice("queue/".length) + ".dead"
    const moved = !queue.endsWith("/.dead") && await findMessage(companion, id, { preview: 0 }, signal)
    if (moved) return redirect(companion, moved.id)
    job.isGone = true
  }
  if (m?.next_revision && m.next_revision !== job.nextRevision) {
    const { next } = await get(queuePath(queue) + "/job", { job: m.name }, signal)
    const note = next && `runs after this attempt, with priority ${next.priority}${next.due ? ", due " + dateTime(next.due) : ""}`
    job.next = next && drawnFrom(m.next_revision, card("all", "Next job", note, viewOf(next, m.name + ".next")))
    job.nextRevision = m.next_revision
  }
  if (m) job.message = m

  const last = job.message, title = last?.name ? [last.name, " ", h("code", { class: "soft" }, last.push_id)] : last?.push_id ?? id
  if (!m) return [heading(queue, title), goneCard(queue, last), job.value]
  const late = m.state !== "dead" && lateStatuses[depth.status]
  return [
    heading(queue, title, [m.state === "taken" && !m.expired && deliveryActions(queue, m), jobActions(queue, { ...m, revision: depth.revision })]),
    totals(stateFact(m), timeFact("Since", m.since), timeFact("Due", m.due), fact("Attempts", whole(m.attempts)), fact("Priority", m.priority),
      workerFact(m), late && fact("Queue", late.title, { tone: late.tone, note: late.meaning })),
    (m.reason || m.failed_by) && card("all", "Last error", m.failed_by && "on " + m.failed_by,
      m.reason_summary && h("p", { class: "cause" }, m.reason_summary),
      m.reason ? h("pre", { tabindex: 0 }, lines(m.reason)) : hint("The worker gave no reason.")),
    job.value,
    m.next_revision && job.next,
    may("queue", queue) && commandCard("all", commandsFor(queue, m)),
  ]
}
