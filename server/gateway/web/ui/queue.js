// The page of one queue.

import { actionButton, quoted } from "./actions.js"
import { call, get, withMaxTimeout } from "./api.js"
import { card, commandCard, fact, h, hint, lines, link, state as stateLabel, totals } from "./dom.js"
import { addressOfQueue, asArgument, jobActions, namedJob, previewBytes, queueLink, queuePath, stateParam } from "./messages.js"
import { may } from "./permissions.js"
import { errorCell, lateStatuses } from "./queuestatus.js"
import { refresh } from "./refresh.js"
import { number, pagedCard, text } from "./table.js"
import { bytes, count, dateTime, sentence, span, sum, whole } from "./units.js"

export const section = "waits"
export const titleOf = address => "Queue " + parse(address).queue.slice(-60)

const states = { waiting: "Waiting", delayed: "Delayed", taken: "Taken", dead: "Dead letters" }

/** @type {(address: string) => { queue: string, state?: string }} */
function parse(address) {
  const state = Object.keys(states).find(name => location.hash.endsWith(stateParam + name))
  return { queue: state ? address.slice(0, -(stateParam + state).length) : address, state }
}

/**
 * firstState returns the list on which a queue opens: the jobs that make it late, or else its dead letters.
 * @type {(depth: Record<string, any>) => string}
 */
function firstState(depth) {
  const late = depth.status === "failing" ? ["delayed", "taken", "waiting", "dead"] : ["waiting", "taken", "delayed", "dead"]
  return (depth.status in lateStatuses ? late : ["dead", ...Object.keys(states)]).find(state => depth[state] > 0) ?? "waiting"
}

/**
 * selected is the displayed list. It survives a visit to a job's page, with its filter and its page.
 * @type {{ queue: string, state: string, query: string } | null}
 */
let selected = null
addEventListener("hashchange", () => { if (!/^#\/(queue|job)\//.test(location.hash)) selected = null })

/**
 * backToQueue links to the list from which the user has come.
 * @type {(queue: string) => HTMLElement}
 */
export const backToQueue = queue => queueLink(queue, selected?.queue === queue ? selected.state : undefined)

/** @type {(value: string) => HTMLElement} */
const clipped = value => h("span", { class: "name", title: value }, value)

/** @type {(m: import("./messages.js").Message) => HTMLElement} */
const preview = m => m.text ? h("code", { class: "name" }, lines(m.size > previewBytes ? m.text + "…" : m.text))
  : h("span", { class: "soft" }, m.size > 0 ? "binary, " + bytes(m.size) : "empty")

const list = pagedCard({
  kind: "all",
  title: "Messages",
  key: m => m.id,
  columns: [
    text("ID", m => m.push_id, (id, m) => h("code", {}, link("job", `${m.queue}/${m.id}`, id))),
    text("Name", m => m.name, clipped),
    text("Message", m => m.id, (_, m) => preview(m)),
    number("Priority", m => m.priority || null),
    number("Attempts", m => m.attempts),
    text("Since", m => m.since, dateTime),
    text("Due", m => m.due, dateTime),
    text("Worker", m => m.expired || m.worker, (_, m) => m.expired ? stateLabel("warn", "Timed out") : clipped(m.worker)),
    text("Last error", m => m.reason ?? m.failed_by, (_, m) => errorCell(m.reason, m.reason_summary, m.failed_by)),
    text("Actions", m => may("queue", m.queue) ? m.id : null, (_, m) => h("span", { class: "actions" }, jobActions(m.queue, m))),
  ],
  async load(params, signal, { queue, state }) {
    const page = await get(`${queuePath(queue)}/${state}`, { ...params, preview: previewBytes }, signal)
    return { looked_bytes: sum(page.messages.map(m => m.size)), ...page, items: page.messages.map(m => ({ ...m, queue, state, revision: page.revision })) }
  },
})

/** @type {(state: string) => HTMLElement} */
const tab = state => h("button", { type: "button", "aria-pressed": String(state === selected.state), onclick: () => {
  selected = { queue: selected.queue, state, query: list.filter() }
  history.replaceState(null, "", addressOfQueue(selected.queue, state))
  refresh()
} }, states[state])

/** @type {(queue: string, isPaused: boolean) => HTMLElement | null} */
function pauseButton(queue, isPaused) {
  const action = isPaused ? { label: "Resume", done: "resumed", kind: "main" }
    : { label: "Pause", done: "paused", confirm: "Workers get no jobs until it is resumed. Running jobs finish, and pushes continue." }
  return actionButton({ ...action, object: "queue " + quoted(queue), allowed: may("queue", queue),
    run: () => call("POST", `${queuePath(queue)}/${isPaused ? "resume" : "pause"}`) })
}

/**
 * deadLetterActions returns the buttons for the letters that a depth counts. Its revision spares those that die later.
 * @type {(queue: string, depth: { dead: number, revision: number }) => (HTMLElement | null)[]}
 */
function deadLetterActions(queue, { dead: letters, revision = null }) {
  const forAll = (label, verb, done, kind) => actionButton({
    label, verb, done, kind,
    object: "all dead letters of queue " + quoted(queue),
    allowed: may("queue", queue),
    confirm: `The queue has ${count(letters, "dead letter")}. The filter does not apply, and any later ones stay.`,
    async run() {
      const body = JSON.stringify({ all: true, up_to_revision: revision })
      const result = await call("POST", `${queuePath(queue)}/dead/${verb}`, withMaxTimeout({ body }))
      const left = result.name_in_use.length
      return sentence(`${done} ${count(result.count, "dead letter")} of queue ${quoted(queue)}`)
        + (left > 0 ? ` Skipped ${whole(left)} whose name another job has.` : "")
    },
  })
  return [forAll("Retry all", "retry", "retried"), forAll("Drop all", "drop", "dropped", "danger")]
}

/** @type {(status: string | undefined, isEmpty: boolean) => HTMLElement} */
const statusFact = (status, isEmpty) => fact("Status", lateStatuses[status]?.title ?? (isEmpty ? "Empty" : status && "OK"), { tone: lateStatuses[status]?.tone })

/** @type {(depth: Record<string, any>) => HTMLElement} */
const lastErrorFact = depth => h("div", { class: "one-line" }, h("dt", {}, "Last error"), h("dd", {}, depth.last_error_summary ?? depth.last_error ?? "–"))

/** @type {(depth: Record<string, any>) => HTMLElement} */
const lastErrorCard = ({ last_error: error, failed_by: worker, failed_at: time }) =>
  card("all", "Last error", dateTime(time) + (worker ? " on " + worker : ""), h("pre", { tabindex: 0 }, lines(error)))

/** @type {(queue: string) => HTMLElement} */
const emptyCard = queue => card("all", "This queue has no messages", null,
  hint("A queue does not have to be created, so a mistyped name looks the same."), h("p", {}, link("search", queue, "Search for this name")))

/** @type {(address: string, signal: AbortSignal) => Promise<unknown[]>} */
export async function draw(address, signal) {
  const { queue, state: addressed } = parse(address)
  const depth = await get(queuePath(queue), {}, signal)
  signal.throwIfAborted()
  if (selected?.queue !== queue || (addressed && addressed !== selected.state)) selected = { queue, state: addressed ?? firstState(depth), query: "" }
  const isEmpty = Object.keys(states).every(name => !depth[name])
  const scope = selected, { state, query } = scope

  // Next jobs count as delayed, but no list has them.
  const hasUnlisted = state === "delayed" && depth.delayed > 0
  const messages = await list({
    scope,
    query,
    total: hasUnlisted ? null : depth[state],
    empty: hasUnlisted ? "Only next jobs are delayed. Each is on the page of the job that it follows." : state === "dead" ? "No dead letters." : `No ${state} messages.`,
    footer: list.filter() && h("p", { class: "pager" }, link("job", namedJob(queue, list.filter()), "Look in the other states for the job with the name or ID " + quoted(list.filter()))),
  })

  // Everything above the list keeps its height, or a refresh could move another row's button under the pointer.
  return [
    h("div", { class: "toolbar" }, h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("queues", "", "Queues"), " › ", h("b", {}, queue)),
      pauseButton(queue, depth.paused)),
    totals(statusFact(depth.status, isEmpty),
      Object.entries(states).map(([name, title]) => fact(title, whole(depth[name]), { tone: name === "dead" && depth.dead > 0 && "warn" })),
      fact("Oldest waiting", depth.waiting > 0 || depth.oldest_age_s ? span(1000 * (depth.oldest_age_s ?? 0)) : null),
      lastErrorFact(depth)),
    h("div", { class: "toolbar", "data-key": "states" }, h("p", { class: "tabs", role: "group", "aria-label": "State" }, Object.keys(states).map(tab)),
      state === "dead" && depth.dead > 0 && h("p", { class: "actions" }, deadLetterActions(queue, depth))),
    messages,
    depth.last_error && lastErrorCard(depth),
    isEmpty && !depth.paused && emptyCard(queue),
    may("queue", queue) && commandCard("all", {
      "Cancel a message": `kvctl queue cancel ${asArgument(queue)} ID`,
      "Delete all messages": `kvctl queue purge ${asArgument(queue)}`,
      "List dead letters as JSON": `kvctl queue dead list ${asArgument(queue)} -o json`,
    }),
  ]
}
