import { get } from "./api.js"
import { card, commandCard, hint, name, state } from "./dom.js"
import { number, table, text } from "./table.js"
import { dateTime, span } from "./units.js"

export const refreshes = true

const columns = [
  text("Location", a => a.archive, name),
  text("Mode", a => a.follows ? "continuous" : "periodic"),
  text("Latest restore point", a => a.until ?? "none yet", (until, a) => a.until ? dateTime(until) : state("warn", until)),
  text("Last restore drill", a => a.drilled ? dateTime(a.drilled) : "never"),
  number("Restore point age", a => a.until && a.age_ms, span),
]

export async function draw(_, signal) {
  const { archives } = await get("archives", {}, signal)
  return [
    card("major", "Backups", null, archives.length > 0 ? table(columns, archives)
      : hint("No backups are registered. Start a continuous backup to enable point-in-time recovery.")),
    commandCard("minor", {
      "Start a continuous backup": "kvctl backup follow DIR",
      "Test a restore": "kvctl backup drill DIR",
      "Restore from a backup": "kvctl backup restore --help",
    }),
  ]
}
