// The page of one lease.

import { get } from "./api.js"
import { card, fact, h, hint, link, totals } from "./dom.js"
import { plainName } from "./keyspaces.js"
import { tableCard, text } from "./table.js"
import { span, whole } from "./units.js"

export const refreshes = true
export const section = "waits"
export const titleOf = id => "Lease " + id

const linkTo = page => (label, item) => h("span", { class: "name", title: item }, link(page, item, label))
const keyTable = tableCard({ kind: "half", title: "Keys", empty: "No keys are attached.", columns: [text("Key", plainName, linkTo("keys"))] })
const lockTable = tableCard({ kind: "half", title: "Locks", empty: "No locks are held or awaited.", columns: [text("Lock", String, linkTo("waits"))] })

export async function draw(id, signal) {
  const path = h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("waits", "", "Leases"), " › ", h("b", {}, id))
  const lease = await get("leases/" + encodeURIComponent(id), {}, signal).catch(err => err.status === 404 ? null : Promise.reject(err))
  if (!lease?.keys) return [path, card("all", "Lease not found", null, hint("It has expired or was revoked."))]
  return [path, totals(fact("Expires in", span(1000 * lease.left_s)), fact("TTL", span(1000 * lease.ttl_s))), keyTable(lease.keys, "", lease.more && hint(`The first ${whole(lease.keys.length)} keys. The lease has more.`)), lockTable(lease.locks)]
}
