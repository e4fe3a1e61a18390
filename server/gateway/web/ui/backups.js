import { get } from "./api.js"
import { badge, worstFirst } from "./cluster.js"
import { commandCard, h, name, state } from "./dom.js"
import { may } from "./permissions.js"
import { number, tableCard, text } from "./table.js"
import { dateTime, span } from "./units.js"

const empty = "No backups are registered. Start a continuous backup to enable point-in-time recovery."

// In ms. Below level.BackupIntervals, a continuous backup does not report its own.
const defaultInterval = 60_000

/** @type {(archive: { follows: boolean, age_ms: number, interval_ms?: number }) => boolean} */
export const hasStopped = archive => archive.follows && archive.age_ms > 2 * (archive.interval_ms ?? defaultInterval)

/** @type {(archive: object) => import("./cluster.js").Status} */
function statusOf(archive) {
  if (hasStopped(archive)) return { tone: "warn", label: "stopped" }
  return archive.follows ? { tone: "ok", label: "up to date" } : { tone: "ok", label: "" }
}

const backupTable = tableCard({ kind: "all", title: "Backups", empty, columns: [
  text("Location", a => a.archive, name),
  text("Mode", a => a.follows ? "continuous" : "periodic"),
  text("Status", a => statusOf(a).label, (_, a) => badge(statusOf(a))),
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
    backupTable(worstFirst(archives, statusOf), isStandby ? "" : query, archives.some(a => a.follows)
      && h("p", { class: "pager soft" }, "A continuous backup counts as stopped once it has missed two restore points.")),
    standbys.length > 0 && standbyTable(standbys, isStandby ? query : ""),
    may("backup") && commandCard("all", {
      "Start a continuous backup": "kvctl backup follow DIR",
      ...archives.some(hasStopped) && { "Unregister a retired backup": "kvctl backup forget DIR" },
      "Test a restore": "kvctl backup drill DIR",
      "Restore from a backup": "kvctl backup restore --help",
    }),
  ]
}
