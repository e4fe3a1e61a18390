import { get } from "./api.js"
import { commandCard, name, state } from "./dom.js"
import { may } from "./permissions.js"
import { number, tableCard, text } from "./table.js"
import { dateTime, span } from "./units.js"

const empty = "No backups are registered. Start a continuous backup to enable point-in-time recovery."

const backupTable = tableCard({ kind: "all", title: "Backups", empty, columns: [
  text("Location", a => a.archive, name),
  text("Mode", a => a.follows ? "continuous" : "periodic"),
  text("Latest restore point", a => a.until ?? "none yet", (until, a) => a.until ? dateTime(until) : state("warn", until)),
  text("Last restore drill", a => a.drilled ? dateTime(a.drilled) : "never"),
  number("Restore point age", a => a.until && a.age_ms, span),
] })

const standbyTable = tableCard({ kind: "all", title: "Standbys", columns: [
  text("Standby", s => s.name, name),
  number("Behind by", s => s.behind_ms, span),
] })

export async function draw(query, signal) {
  const { archives, standbys = [] } = await get("archives", {}, signal)
  const isStandby = standbys.some(s => s.name === query)
  return [
    backupTable(archives, isStandby ? "" : query),
    standbys.length > 0 && standbyTable(standbys, isStandby ? query : ""),
    may("backup") && commandCard("all", {
      "Start a continuous backup": "kvctl backup follow DIR",
      "Test a restore": "kvctl backup drill DIR",
      "Restore from a backup": "kvctl backup restore --help",
    }),
  ]
}
