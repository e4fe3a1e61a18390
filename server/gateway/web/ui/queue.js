// The page of one queue.

import { actionButton, quoted } from "./actions.js"
import { call, get, withMaxTimeout } from "./api.js"
import { commandCard, fact, h, lines, link, totals } from "./dom.js"
import { jobActions, namedJob, previewBytes, queuePath } from "./messages.js"
import { may } from "./permissions.js"
import { refresh } from "./refresh.js"
import { number, pagedCard, text } from "./table.js"
import { bytes, count, dateTime, sentence, span, sum, whole } from "./units.js"

export const section = "waits"
export const titleOf = name => "Queue " + name.slice(-60)

const states = { waiting: "Waiting", delayed: "Delayed", taken: "Taken", dead: "Dead letters" }

/**
 * selected is the displayed list. It survives a visit to a job's page, with its filter and its page.
 * @type {{ queue: string, state: string, query: string } | null}
 */
let selected = null
addEventListener("hashchange", () => { if (!/^#\/(queue|job)\//.test(location.hash)) selected = null })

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
    text("Worker", m => m.worker, clipped),
    text("Last error", m => m.reason, clipped),
    text("Actions", m => may("queue", m.queue) ? m.id : null, (_, m) => h("span", { class: "actions" }, jobActions(m.queue, m))),
  ],
  async load(params, signal, { queue, state }) {
    const page = await get(`${queuePath(queue)}/${state}`, { ...params, preview: previewBytes }, signal)
    return { looked_bytes: sum(page.messages.map(m => m.size)), ...page, items: page.messages.map(m => ({ ...m, queue, state })) }
  },
})

/** @type {(state: string) => HTMLElement} */
const tab = state => h("button", { type: "button", "aria-pressed": String(state === selected.state), onclick: () => {
  selected = { queue: selected.queue, state, query: list.filter() }
  refresh()
} }, states[state])

/** @type {(queue: string, isPaused: boolean) => HTMLElement | null} */
function pauseButton(queue, isPaused) {
  const action = isPaused ? { label: "Resume", done: "resumed", kind: "main" }
    : { label: "Pause", done: "paused", confirm: "Workers get no jobs until it is resumed. Running jobs finish, and pushes continue." }
  return actionButton({ ...action, object: "queue " + quoted(queue), allowed: may("queue", queue),
    run: () => call("POST", `${queuePath(queue)}/${isPaused ? "resume" : "pause"}`) })
}

/** @type {(queue: string, letters: number) => (HTMLElement | null)[]} */
function deadLetterActions(queue, letters) {
  const forAll = (label, verb, done, kind) => actionButton({
    label, verb, done, kind,
    object: "all dead letters of queue " + quoted(queue),
    allowed: may("queue", queue),
    confirm: `The queue has ${count(letters, "dead letter")}. The filter does not apply.`,
    async run() {
      const result = await call("POST", `${queuePath(queue)}/dead/${verb}`, withMaxTimeout({ body: JSON.stringify({ all: true }) }))
      const left = result.name_in_use.length
      return sentence(`${done} ${count(result.count, "dead letter")} of queue ${quoted(queue)}`)
        + (left > 0 ? ` Skipped ${whole(left)} whose name another job has.` : "")
    },
  })
  return [forAll("Retry all", "retry", "retried"), forAll("Drop all", "drop", "dropped", "danger")]
}

// A command contains the queue's name only if every shell takes that as one plain argument.
const asArgument = name => /^\w[\w./:-]*$/.test(name) ? name : "NAME"

/** @type {(queue: string, signal: AbortSignal) => Promise<unknown[]>} */
export async function draw(queue, signal) {
  const depth = await get(queuePath(queue), {}, signal)
  if (selected?.queue !== queue) selected = { queue, state: ["dead", ...Object.keys(states)].find(state => depth[state] > 0) ?? "waiting", query: "" }
  const scope = selected, { state, query } = scope

  // Next jobs count as delayed, but no list has them.
  const hasUnlisted = state === "delayed" && depth.delayed > 0
  const messages = await list({
    scope,
    query,
    total: hasUnlisted ? null : depth[state],
    empty: hasUnlisted ? "Only next jobs are delayed. Each is on the page of the job that it follows." : state === "dead" ? "No dead letters." : `No ${state} messages.`,
    footer: list.filter() && h("p", { class: "pager" }, link("job", namedJob(queue, list.filter()), "Look in the other states for the job named " + quoted(list.filter()))),
  })

  return [
    h("div", { class: "toolbar" }, h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("waits", "", "Queues"), " › ", h("b", {}, queue)),
      pauseButton(queue, depth.paused)),
    totals(Object.entries(states).map(([name, title]) => fact(title, whole(depth[name]), { tone: name === "dead" && depth.dead > 0 && "warn" })),
      fact("Oldest waiting", depth.waiting > 0 || depth.oldest_age_s ? span(1000 * (depth.oldest_age_s ?? 0)) : null),
      fact("Delivery", depth.paused ? "Paused" : "Active", { tone: depth.paused && "warn" })),
    h("div", { class: "toolbar", "data-key": "states" }, h("p", { class: "tabs", role: "group", "aria-label": "State" }, Object.keys(states).map(tab)),
      state === "dead" && depth.dead > 0 && h("p", { class: "actions" }, deadLetterActions(queue, depth.dead))),
    messages,
    may("queue", queue) && commandCard("all", {
      "Cancel a message": `kvctl queue cancel ${asArgument(queue)} ID`,
      "Delete all messages": `kvctl queue purge ${asArgument(queue)}`,
      "List dead letters as JSON": `kvctl queue dead list ${asArgument(queue)} -o json`,
    }),
  ]
}
