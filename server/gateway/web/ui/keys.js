// The key browser: a directory, or a key with its history.

import { cachedGet, call } from "./api.js"
import { dataTotals } from "./cluster.js"
import { directory } from "./directory.js"
import { card, fact, h, hint, link, spaced, totals } from "./dom.js"
import { withheld } from "./drafts.js"
import { decoded, history, lastDeletion } from "./history.js"
import { editor, hasDraft, newKey, newKeyDraft } from "./keyforms.js"
import { keyspaceOf, keyspacesCard, namesakesCard, plainName } from "./keyspaces.js"
import { may, maySome, none } from "./permissions.js"
import { ago, dateTime, span, whole } from "./units.js"
import { valueView } from "./values.js"

/** @typedef {import("./history.js").Version} Version */

export const titleOf = name => [...plainName(name)].slice(-60).join("") || "Keys"

export async function draw(name, signal) {
  if (name === "") {
    if (!maySome("read")) return [await keyspaceTotals(), card("major", "Keys", null, hint(none("keys", false))), newKey(name)]
    return Promise.all([keyspaceTotals(), keyspacesCard(), directory(name), newKey(name)])
  }

  // The viewer may be allowed to read keys below a name, but not the name itself.
  const isReadable = may("read", name) || !maySome("read", name)
  const kv = isReadable ? await read(name, signal) : null
  const deletion = isReadable && !kv ? await lastDeletion(name, signal) : null
  // A directory name can also be a key: some applications write "a/" as a marker.
  const isDirectory = name.endsWith("/") || plainName(name) === ""
  const isMissing = !kv && !isDirectory
  const [versions, namesakes, listing] = await Promise.all([
    (kv || deletion) && history(name, kv ?? deletion),
    isMissing && !keyspaceOf(name) && namesakesCard(name),
    (isDirectory || !kv) && directory(name),
  ])
  signal.throwIfAborted()
  return [
    path(name),
    (kv || deletion || hasDraft()) && valueCard(name, kv, deletion),
    versions,
    isMissing && !deletion && h("p", { class: "note" }, isReadable ? "Key not found." : "You may not read this key.", " Showing keys with this prefix."),
    namesakes,
    listing ? [listing, newKey(name)] : withheld(newKeyDraft, "This key has been created in the meantime."),
  ]
}

/** @type {() => Promise<HTMLElement | null>} */
async function keyspaceTotals() {
  if (!may("view")) return null
  const { data: cluster } = await cachedGet("cluster", 5000)
  const notes = { keys: "including hidden internal keys", size: "including history" }
  return totals(dataTotals(cluster?.shards ?? [], notes), fact("Revision", cluster?.revision))
}

// path links to the parent directories of a key.
function path(name) {
  const { root = "", title } = keyspaceOf(name) ?? {}
  const parts = [root, ...name.slice(root.length).split(/(?<=\/)/)].filter(Boolean)
  const labels = root ? parts.with(0, title) : parts
  return h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("keys", "", "All keys"),
    labels.map((part, i) => [" › ", i + 1 < parts.length ? link("keys", parts.slice(0, i + 1).join(""), part) : h("b", {}, spaced(part))]))
}

/** @type {{ name?: string, kv?: Version }} */
let lastRead = {}

/**
 * read returns a key, or null if it does not exist. An unchanged value is not transferred again.
 * @type {(name: string, signal: AbortSignal) => Promise<Version | null>}
 */
async function read(name, signal) {
  // The time until an expiry changes without a new revision.
  const known = lastRead.name === name && !lastRead.kv.ttl_ms ? lastRead.kv : null
  const headers = known ? { "If-None-Match": `"${known.mod_revision}"` } : {}
  try {
    const changed = await call("GET", "keys", { params: { key: name }, headers, signal })
    lastRead = { name, kv: changed ? { ...decoded(name, changed), readAt: Date.now() } : known }
    return lastRead.kv
  } catch (err) {
    if (err.reason !== "not_found") throw err
    return null
  }
}

/** @type {(name: string, kv: Version | null, deletion: Version | null) => HTMLElement} */
function valueCard(name, kv, deletion) {
  const absence = deletion ? `This key ${deletion.expired ? "expired" : "was deleted"} ${ago(deletion.mod_revision)}.` : "This key no longer exists."
  return card("major", "Value", kv && `modified ${ago(kv.mod_revision)}, version ${whole(kv.version)}, revision ${kv.mod_revision}`,
    kv ? [expiry(kv), valueView(kv.data, plainName(name))] : h("p", { class: "absence" }, absence), editor(name, kv))
}

function expiry(kv) {
  if (kv.ttl_ms) return hint(`Expires in ${span(kv.left_ms)}, at ${dateTime(kv.readAt + kv.left_ms)} (TTL ${span(kv.ttl_ms)}).`)
  return kv.lease && h("p", { class: "soft" }, "Attached to lease ", h("code", {}, link("lease", kv.lease)), ". The key is deleted when the lease expires or is revoked.")
}
