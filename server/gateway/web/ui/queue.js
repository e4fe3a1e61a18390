// The page of one queue.

import { get } from "./api.js"
import { card, commandCard, fact, h, hint, lines, link, totals } from "./dom.js"
import { number, table, text } from "./table.js"
import { dateTime, span, whole } from "./units.js"

export const section = "waits"
export const titleOf = name => "Queue " + name.slice(-60)

const limit = 50, maxPreview = 500
const preview = value => h("code", { class: "message" }, lines(value.length > maxPreview ? value.slice(0, maxPreview) + "…" : value))

const messageCard = (title, { messages, more }) => card("all", title, more && `first ${messages.length}`,
  messages.length === 0 ? hint("None.") : table([
    text("ID", m => m.id, preview),
    text("Message", m => m.text ?? "(binary)", preview),
    number("Priority", m => m.priority),
    number("Attempts", m => m.attempts),
    text("Since", m => m.since, dateTime),
    text("Due", m => m.due, dateTime),
  ], messages))

export async function draw(name, signal) {
  const path = "queues/" + encodeURIComponent(name)
  const lists = ["waiting", "delayed", "taken", "dead"].map(state => get(path + "/" + state, { limit }, signal))
  const [depth, waiting, delayed, taken, dead] = await Promise.all([get(path, {}, signal), ...lists])
  return [
    h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("waits", "", "Queues"), " › ", h("b", {}, name)),
    totals(fact("Waiting", whole(depth.waiting)), fact("Delayed", whole(depth.delayed ?? 0)), fact("Taken", whole(depth.taken)), fact("Dead letters", whole(depth.dead)),
      fact("Oldest waiting", span(1000 * (depth.oldest_age_s ?? 0)))),
    depth.dead > 0 && messageCard("Dead letters", dead),
    messageCard("Waiting messages", waiting),
    depth.delayed > 0 && messageCard("Delayed messages", delayed),
    depth.taken > 0 && messageCard("Taken messages", taken),
    commandCard("all", {
      "Cancel a message": "kvctl queue cancel NAME ID",
      "Delete all messages": "kvctl queue purge NAME",
      "Retry a dead letter": "kvctl queue dead retry NAME ID",
      "Drop a dead letter": "kvctl queue dead drop NAME ID",
    }),
  ]
}
