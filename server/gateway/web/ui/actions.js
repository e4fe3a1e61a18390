// All writes go through this file. It runs each once, and reports the result.

import { expireCache, Failure } from "./api.js"
import { button, h, spelledOut } from "./dom.js"
import { refresh } from "./refresh.js"
import { sentence } from "./units.js"

/**
 * @typedef {object} Action
 * @property {string} label the button's text, such as "Retry"
 * @property {string} object what the action changes, such as `job ${quoted(name)}`
 * @property {string} done the past participle, such as "retried"
 * @property {boolean} allowed whether the viewer may do it
 * @property {(form: HTMLFormElement | null) => Promise<unknown>} run sends the request. A string result replaces the report of success
 * @property {string} [verb] for sentences, if the label does not fit before the object
 * @property {string} [id] distinguishes objects with the same name
 * @property {boolean | string} [confirm] asks first. A string describes the consequences
 * @property {Record<string, string>} [explain] messages for failures, by the error's reason
 * @property {string} [kind] the button's class: "main", "danger" or "quiet"
 */

const maxQuoted = 120
const maxResults = 4
const successShownFor = 10_000

// After an action, another button may take the place of the one that was clicked. A click within repeatRadius pixels and
// repeatWindow milliseconds of an action's click or result is therefore taken as a repetition.
const repeatRadius = 4, repeatWindow = 1000
let lastClick = { x: 0, y: 0, at: -Infinity }

/**
 * quoted returns a name for use in a sentence.
 * @type {(name: string) => string}
 */
export function quoted(name) {
  const characters = [...name]
  return `"${characters.length > maxQuoted ? [...characters.slice(0, maxQuoted / 2), "…", ...characters.slice(-maxQuoted / 2)].join("") : name}"`
}

// results floats above the page, so that a new result moves nothing.
export const results = h("div", { class: "results", "aria-live": "polite" })

/** @type {(key: string) => void} */
const dismiss = key => [...results.children].find(result => result.dataset.key === key)?.remove()

/** @type {(key: string, tone: "ok" | "warn" | "bad", text: string) => void} */
function report(key, tone, text) {
  const result = h("p", { class: "result " + tone, role: tone === "ok" ? "status" : "alert", "data-key": key },
    h("span", {}, text), button("Dismiss", () => result.remove(), "quiet"))
  results.append(result)
  if (results.children.length > maxResults) (results.querySelector(".ok:not(:last-child)") ?? results.firstChild).remove()
  if (tone === "ok") setTimeout(() => result.remove(), successShownFor)
}

/** @type {Set<string>} */
const running = new Set()

/** @type {(action: Action) => string} */
const identify = action => JSON.stringify([action.label, action.object, action.id])

/** @type {(action: Action, source: HTMLButtonElement) => Promise<void>} */
async function perform(action, source) {
  const { object, done, verb = action.label.toLowerCase() } = action, key = identify(action)
  const subject = JSON.stringify([object, action.id]) // a result replaces the previous one for the same object
  if (running.has(key)) return
  const question = spelledOut(sentence(`${verb} ${object}?`))
  if (action.confirm && !confirm(action.confirm === true ? question : `${question}\n\n${spelledOut(action.confirm)}`)) return

  running.add(key)
  source.ariaDisabled = "true"
  dismiss(subject)
  try {
    const result = await action.run(source.form)
    report(subject, "ok", typeof result === "string" ? result : sentence(`${done} ${object}.`))
  } catch (err) {
    if (!(err instanceof Failure) && !err.canceled) console.error(err)
    const cause = sentence(action.explain?.[err.reason] ?? err.message)
    if (err.isOutcomeUnknown) report(subject, "warn", `${sentence(`${object} may have been ${done}`)} ${cause} Check the result before you try again.`)
    else report(subject, "bad", `Failed to ${verb} ${object}. ${cause}`)
  }

  running.delete(key)
  source.ariaDisabled = null
  expireCache()
  lastClick.at = performance.now()
  await refresh()
  lastClick.at = performance.now()
}

/** @type {(e: MouseEvent) => boolean} */
function isRepeatedClick(e) {
  if (e.detail === 0) return false // not from a pointer
  const isNear = Math.hypot(e.clientX - lastClick.x, e.clientY - lastClick.y) <= repeatRadius
  if (e.detail > 1 || (isNear && performance.now() - lastClick.at < repeatWindow)) return true
  lastClick = { x: e.clientX, y: e.clientY, at: performance.now() }
  return false
}

/** @type {(action: Action, type: "button" | "submit") => HTMLButtonElement} */
const buttonFor = (action, type) => h("button", {
  type,
  class: action.kind,
  "data-key": identify(action),
  "aria-disabled": running.has(identify(action)) && "true",
  onclick: e => {
    if (isRepeatedClick(e)) e.preventDefault()
    else if (type === "button") perform(action, e.currentTarget)
  },
}, action.label)

/**
 * actionButton returns the button for a write, or null if the viewer may not do it.
 * @type {(action: Action) => HTMLButtonElement | null}
 */
export const actionButton = action => action.allowed ? buttonFor(action, "button") : null

/**
 * actionForm returns a form that performs an action, or null if the viewer may not do it. The action's object may depend on
 * the fields, so actionOf is called again with the form on submission. others stand next to the submit button,
 * and below under it.
 * @type {(actionOf: (form?: HTMLFormElement) => Action, fields: unknown[], others?: unknown, below?: unknown) => HTMLFormElement | null}
 */
export const actionForm = (actionOf, fields, others, below) => actionOf().allowed ? h("form", { onsubmit: e => {
  e.preventDefault()
  perform(actionOf(e.currentTarget), e.currentTarget.querySelector("[type=submit]"))
} }, fields, h("p", { class: "actions" }, buttonFor(actionOf(), "submit"), others), below) : null
