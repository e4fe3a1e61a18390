// The viewer's own roles and permissions. They replace the pages that the viewer may not open.

import { card, fact, h, hint, link, totals } from "./dom.js"
import { table, text } from "./table.js"

export const account = caller => [
  totals(fact("User", caller.user), fact("Roles", caller.roles.join(", ") || "None"), fact("Your connection", caller.tls ? "TLS" : "Unencrypted")),
  card("major", "Your permissions", null, caller.rights.length === 0 ? hint("None. Ask an administrator for a role.")
    : table([text("Permission", String, permission => h("code", { class: "wrap" }, permission))], caller.rights)),
  card("minor", "Your data", null,
    h("p", {}, "Browse your ", link("keys", "", "keys"), ", or your ", link("waits", "", "locks, queues and leases"), "."),
    hint("The cluster's health, nodes and shards require the view role. The list of users requires the admin role.")),
]
