// What the viewer may see. The nodes enforce the permissions, and the dashboard only avoids offering what they would deny.

import { cachedGet, get } from "./api.js"

const viewers = ["view", "operate", "admin"]
const requiredByPage = { overview: viewers, nodes: viewers, shards: viewers, backups: [...viewers, "backup"], access: ["admin"] }

// viewer returns the viewer's identity, or nothing while it is unknown, so that a slow response does not hold up a page.
export const viewer = async () => (await cachedGet("whoami", 30_000)).data

// mayOpen reports whether to load a page. Without credentials, the attempt prompts for a login.
export function mayOpen(caller, page) {
  if (caller?.mode !== "on" || caller.user === "anonymous") return true
  return requiredByPage[page]?.some(permission => caller.rights.includes(permission)) ?? true
}

// readablePrefixes returns the key prefixes that the viewer may read, sorted. None contains another. It spares the viewer
// requests that the nodes would deny and record.
export async function readablePrefixes(signal) {
  const caller = await get("whoami", {}, signal), permissions = caller.rights
  if (caller.mode !== "on" || permissions.includes("admin") || permissions.includes("backup")) return [""]
  const unquoted = text => text.startsWith('"') ? text.slice(1, -1) : text
  const prefixes = [...new Set(permissions.filter(r => r.startsWith("read ")).map(r => unquoted(r.slice("read ".length))))]
  return prefixes.filter(p => !prefixes.some(other => other !== p && p.startsWith(other))).sort()
}
