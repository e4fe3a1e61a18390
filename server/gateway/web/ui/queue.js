// The page of one queue.

import { call, expireCache, Failure, get } from "./api.js"
import { button, card, commandCard, fact, h, hint, lines, link, spelledOut, totals } from "./dom.js"
import { number, table, text } from "./table.js"
import { dateTime, span, whole } from "./units.js"

export const section = "waits"
export const titleOf = name => "Queue " + name.slice(-60)

const limit = 50, maxPreview = 500
const verbatim = value => h("code", { class: "message" }, lines(value))
const preview = value => verbatim(value.length > maxPreview ? value.slice(0, maxPreview) + "…" : value)

const messageCard = (title, { messages, more }, moreColumns = [], alert = null) => card("all", title, more && `first ${messages.length}`, alert,
  messages.length === 0 ? hint("None.") : table([
    text("ID", m => m.id, preview),
    text("Name", m => m.name, preview),
    text("Message", m => m.text ?? "(binary)", preview),
    number("Priority", m => m.priority),
    number("Attempts", m => m.attempts),
    text("Since", m => m.since, dateTime),
    text("Due", m => m.due, dateTime),
    ...moreColumns,
  ], messages))

function deadLetterCard(path, letters) {
  const alert = h("p", { role: "alert", class: "danger" })
  async function send(method, route) {
    try {
      await call(method, `${path}/dead/${route}`)
      expireCache()
      dispatchEvent(new Event("hashchange"))
    } catch (err) {
      if (!(err instanceof Failure) && !err.canceled) throw err
      alert.textContent = err.reason === "not_found" ? "This dead letter no longer exists. Reload the page." : spelledOut(err.message)
      alert.scrollIntoView({ block: "nearest" })
    }
  }
  const actions = id => h("span", {},
    button("Retry", () => send("POST", encodeURIComponent(id) + "/retry")), " ",
    button("Drop", () => confirm(`Delete the dead letter ${spelledOut(id)}?`) && send("DELETE", encodeURIComponent(id)), "danger"))
  return messageCard("Dead letters", letters, [text("Reason", m => m.reason, verbatim), text("Actions", m => m.id, actions)], alert)
}

// A command contains the queue's name only if every shell takes that as one plain argument.
const asArgument = name => /^\w[\w./:-]*$/.test(name) ? name : "NAME"

export async function draw(name, signal) {
  const path = "queues/" + encodeURIComponent(name)
  const lists = ["waiting", "delayed", "taken", "dead"].map(state => get(path + "/" + state, { limit }, signal))
  const [depth, waiting, delayed, taken, dead] = await Promise.all([get(path, {}, signal), ...lists])
  return [
    h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("waits", "", "Queues"), " › ", h("b", {}, name)),
    totals(fact("Waiting", whole(depth.waiting)), fact("Delayed", whole(depth.delayed ?? 0)), fact("Taken", whole(depth.taken)), fact("Dead letters", whole(depth.dead)),
      fact("Oldest waiting", span(1000 * (depth.oldest_age_s ?? 0))), depth.paused && fact("Delivery", "Paused", { tone: "warn" })),
    depth.dead > 0 && deadLetterCard(path, dead),
    messageCard("Waiting messages", waiting),
    depth.delayed > 0 && messageCard("Delayed messages", delayed),
    depth.taken > 0 && messageCard("Taken messages", taken),
    commandCard("all", {
      "Cancel a message": `kvctl queue cancel ${asArgument(name)} ID`,
      "Delete all messages": `kvctl queue purge ${asArgument(name)}`,
      "Retry a dead letter": `kvctl queue dead retry ${asArgument(name)} ID`,
      "Drop a dead letter": `kvctl queue dead drop ${asArgument(name)} ID`,
    }),
  ]
}
