// The viewer's own roles and permissions. They replace the pages that the viewer may not open.

import { card, fact, h, hint, link, totals } from "./dom.js"
import { table, text } from "./table.js"

/**
 * connectionFact says whether the viewer's requests are encrypted. With a proxy, that may differ between the two hops.
 * @type {(caller: import("./permissions.js").Caller) => HTMLElement}
 */
export function connectionFact({ tls }) {
  const isEncrypted = location.protocol === "https:"
  return fact("Your connection", isEncrypted ? "TLS" : "Unencrypted",
    { note: isEncrypted !== Boolean(tls) && `to a proxy, and ${tls ? "TLS" : "unencrypted"} from there to the node` })
}

export const account = caller => [
  totals(fact("User", caller.user), fact("Roles", caller.roles.join(", ") || "None"), connectionFact(caller)),
  card("major", "Your permissions", null, caller.rights.length === 0 ? hint("None. Ask an administrator for a role.")
    : table([text("Permission", String, permission => h("code", { class: "wrap" }, permission))], caller.rights)),
  card("minor", "Your data", null,
    h("p", {}, "Browse your ", link("keys", "", "keys"), ", or your ", link("waits", "", "locks, queues and leases"), "."),
    hint("The cluster's health, nodes and shards require the view role. The list of users requires the admin role.")),
]
