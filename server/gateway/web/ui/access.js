import { connectionFact } from "./account.js"
import { get } from "./api.js"
import { commandCard, fact, h, name, state, totals } from "./dom.js"
import { tableCard, text } from "./table.js"
import { dateTime, whole } from "./units.js"

const modes = {
  off: ["Disabled", { tone: "warn", note: "Any client can read and write all keys." }],
  observe: ["Observe mode", { tone: "warn", note: "Violations are recorded but not denied." }],
  on: ["Enabled"],
}

const wrapped = value => h("span", { class: "wrap" }, value)

/** @type {(token: { id: string, expires?: string }) => string} */
const describeToken = ({ id, expires }) => expires ? `${id} (${new Date(expires) < Date.now() ? "expired" : "expires"} ${dateTime(expires)})` : id

const userTable = tableCard({ kind: "half", title: "Users", empty: "No users.", columns: [
  text("User", u => u.user, name),
  text("Status", u => u.disabled ? "disabled" : "enabled", (label, u) => state(u.disabled ? "warn" : "ok", label)),
  text("Roles", u => u.roles.join(", "), wrapped),
  text("Tokens", u => u.tokens.map(describeToken).join(", "), wrapped),
] })

const roleTable = tableCard({ kind: "half", title: "Roles", empty: "No roles.", columns: [
  text("Role", r => r.role, name),
  text("Permissions", r => r.rights.join(", "), wrapped),
  text("Users", r => r.users.join(", "), wrapped),
] })

export async function draw(query, signal) {
  const [caller, { users, roles }] = await Promise.all([get("whoami", {}, signal), get("access", {}, signal)])
  return [
    totals(fact("Authentication", ...modes[caller.mode]), connectionFact(caller),
      fact("Users", whole(users.length)), fact("Roles", whole(roles.length))),
    userTable(users, query), roleTable(roles),
    commandCard("all", { "Show authentication status": "kvctl auth status", "Create a user with a token": "kvctl user add NAME --role ROLE --token" }),
  ]
}
