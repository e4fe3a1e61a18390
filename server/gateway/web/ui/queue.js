// The page of one queue.

import { get } from "./api.js"
import { card, commandCard, fact, h, hint, lines, link, totals } from "./dom.js"
import { number, table, text } from "./table.js"
import { whole } from "./units.js"

export const section = "waits"
export const titleOf = name => "Queue " + name.slice(-60)

const limit = 50, maxPreview = 500
const preview = value => h("code", { class: "message" }, lines(value.length > maxPreview ? value.slice(0, maxPreview) + "…" : value))

const messageCard = (title, { messages, more }, ...columns) => card("all", title, more && `first ${messages.length}`,
  messages.length === 0 ? hint("None.") : table([
    ...columns,
    text("Message", m => m.text ?? "(binary)", preview),
    number("Priority", m => m.priority),
    number("Attempts", m => m.attempts),
  ], messages))

export async function draw(name, signal) {
  const path = "queues/" + encodeURIComponent(name)
  const [depth, waiting, dead] = await Promise.all([get(path, {}, signal), get(path + "/waiting", { limit }, signal), get(path + "/dead", { limit }, signal)])
  return [
    h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("waits", "", "Queues"), " › ", h("b", {}, name)),
    totals(fact("Waiting", whole(depth.waiting)), fact("Delayed", whole(depth.delayed ?? 0)), fact("Taken", whole(depth.taken)), fact("Dead letters", whole(depth.dead))),
    depth.dead > 0 && messageCard("Dead letters", dead, text("ID", m => m.id, preview)),
    messageCard("Waiting messages", waiting),
    depth.dead > 0 && commandCard("all", {
      "Retry a dead letter": "kvctl queue dead retry NAME ID",
      "Drop a dead letter": "kvctl queue dead drop NAME ID",
    }),
  ]
}
