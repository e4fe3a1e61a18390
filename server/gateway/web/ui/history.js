// The versions of a key.

import { get } from "./api.js"
import { h, patch } from "./dom.js"
import { isMetadata, isZnode, plainName, znodeData } from "./keyspaces.js"
import { pagedCard, text } from "./table.js"
import { count, dateTime, timeOf } from "./units.js"
import { bytesOf, difference, downloadButton, maxShown, textOf, valueView } from "./values.js"

/**
 * @typedef {object} Version a version of a key as the API returns it, with its bytes
 * @property {number} mod_revision
 * @property {number} version
 * @property {Uint8Array} data
 * @property {string | null} text null if the value is binary
 * @property {"put" | "delete"} [type]
 * @property {boolean} [expired]
 * @property {string} [lease]
 * @property {number} [ttl_ms]
 * @property {number} [left_ms]
 * @property {number} [readAt] the time to which left_ms refers
 */

const maxPreview = 80
const maxKeptResponses = 25

/**
 * decoded adds the value's bytes to a version of a key. For a znode, the bytes and the text cover only the znode's data.
 * @type {(name: string, kv: { value_base64?: string }) => Version}
 */
export function decoded(name, kv) {
  const stored = bytesOf(kv.value_base64), data = isZnode(name) && !isMetadata(name) ? znodeData(stored) : stored
  return { ...kv, data, text: textOf(data) }
}

/**
 * lastDeletion returns the deletion of a key, if that is its newest retained version.
 * @type {(name: string, signal?: AbortSignal) => Promise<Version | null>}
 */
export async function lastDeletion(name, signal) {
  const [newest] = (await get("history", { key: name, limit: 1 }, signal)).versions
  return newest?.type === "delete" ? newest : null
}

/** @type {{ name: string, newest: Version }} */
let shown

// Versions never change, so a response is reused until the key has a new one.
const responses = new Map()

/** @type {Set<number>} the revisions that the user has expanded */
const expanded = new Set()

addEventListener("hashchange", () => {
  responses.clear()
  expanded.clear()
})

let ownWrites = 0

/**
 * showNewestVersions returns the list to its first page, where the user's write appears.
 * @type {() => void}
 */
export const showNewestVersions = () => { ownWrites++ }

/** @type {(params: { token: string, limit: number }, signal: AbortSignal) => Promise<{ items: Version[], next_token?: string }>} */
async function load({ token, limit }, signal) {
  const { name, newest } = shown
  const id = token ? `${token} ${limit}` : newest.mod_revision
  if (responses.has(id)) return responses.get(id)

  const { versions, next_token } = await get("history", { key: name, token, limit }, signal)
  if (responses.size === maxKeptResponses) responses.clear()
  responses.set(id, { items: versions.map(v => decoded(name, v)), next_token })
  return responses.get(id)
}

/**
 * contents returns a version's difference from the current value, or else the version itself.
 * @type {(v: Version) => HTMLElement[]}
 */
function contents(v) {
  const { name, newest } = shown, fileName = plainName(name)
  const isComparable = newest.type !== "delete" && [v, newest].every(kv => kv.text != null && kv.text.length <= maxShown)
  if (!isComparable || v.text === newest.text) return [valueView(v.data, fileName)]
  return [h("pre", { tabindex: 0 }, difference(v.text, newest.text)),
    h("p", { class: "soft" }, "Changes up to the current value. ", downloadButton(v.data, fileName, "Download this version"))]
}

/** @type {(v: Version) => HTMLElement} */
function preview(v) {
  if (v.text == null) return h("i", {}, "binary value, " + count(v.data.length, "byte"))
  const characters = [...v.text.slice(0, 4 * maxPreview).replace(/[ \t\r\n]+/g, " ")]
  return h("code", {}, characters.slice(0, maxPreview).join("") || "(empty)", characters.length > maxPreview && "…")
}

/** @type {(revision: number, v: Version) => HTMLElement} */
function versionCell(revision, v) {
  const when = h("span", { class: "soft when" }, `${dateTime(timeOf(revision))}, revision ${revision}`)
  if (v.type === "delete") return h("div", {}, h("i", {}, v.expired ? "expired" : "deleted"), " ", when)
  return h("details", { open: expanded.has(revision), ontoggle: ({ currentTarget: details }) => {
    if (details.open) expanded.add(revision)
    else expanded.delete(revision)
    patch(details.lastChild, details.open ? contents(v) : [])
  } }, h("summary", {}, preview(v), " ", when), h("div", {}, expanded.has(revision) && contents(v)))
}

const list = pagedCard({
  kind: "minor versions", title: "History", empty: "No versions are retained.", hasFilter: false, load,
  columns: [text("Newest first", v => v.mod_revision, versionCell)],
})

/**
 * history returns a card with all retained versions of a key. newest is its current version, or its deletion.
 * @type {(name: string, newest: Version) => Promise<HTMLElement>}
 */
export function history(name, newest) {
  shown = { name, newest }
  return list({ scope: `${ownWrites} ${name}` })
}
