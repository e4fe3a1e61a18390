// The key browser's listing of a prefix.

import { get } from "./api.js"
import { button, card, h, hint, link, loading, patch } from "./dom.js"
import { isMetadata, keyspaceOf, plainName } from "./keyspaces.js"
import { number, table, text } from "./table.js"
import { bytes, count, whole } from "./units.js"

/**
 * @typedef {{ keys: number, bytes: number, accuracy: "exact" | "estimated" | "lower_bound" }} Usage
 * @typedef {{ key?: string, key_base64?: string, folder: boolean, internal?: boolean, usage?: Usage, measuring?: boolean }} Entry
 */

const pageSize = 200
const searchDelay = 250
const sizeSigns = { exact: "", estimated: "≈ ", lower_bound: "≥ " }

/** @type {(prefix: string, entry: Entry) => HTMLElement} */
function entryName(prefix, e) {
  if (e.key == null) return h("span", { class: "name" }, h("code", {}, plainName(atob(e.key_base64))), h("span", { class: "soft" }, " (binary key; use kvctl)"))
  const otherSpace = !keyspaceOf(prefix) && keyspaceOf(e.key)
  const label = otherSpace ? `${plainName(e.key)} (${otherSpace.title})` : e.key.slice(prefix.length) || plainName(e.key)
  return h(e.folder ? "b" : "span", { class: "name", title: e.key }, link("keys", e.key, label))
}

/** @type {(format: (usage: Usage) => string) => (entry: Entry) => string | undefined} */
const usageText = format => e => e.measuring ? "…" : e.usage && format(e.usage)
const keyCount = usageText(u => (u.accuracy === "lower_bound" ? "≥ " : "") + whole(u.keys))

const columns = prefix => [
  text("Name", e => e.key ?? e.key_base64, (_, e) => entryName(prefix, e)),
  text("Type", e => (e.internal ? "internal " : "") + (e.folder ? "directory" : "key"), type => h("span", { class: "soft" }, type)),
  number("Keys", e => e.folder ? keyCount(e) : null, String),
  number("Size", usageText(u => sizeSigns[u.accuracy] + bytes(u.bytes)), String),
]

/**
 * directory returns a card with the keys and directories under a prefix.
 * @type {(prefix: string, pageSignal: AbortSignal, note?: string) => Promise<HTMLElement>}
 */
export async function directory(prefix, pageSignal, note) {
  /** @type {Entry[]} */
  let entries = []
  const space = keyspaceOf(prefix)
  const classify = e => space ? { ...e, internal: isMetadata(e.key ?? "") } : e
  let showInternal = false
  let listing = new AbortController()
  const rows = h("div", {}), status = h("div", { class: "pager" })
  const search = h("input", { type: "search", placeholder: "Search key names", "aria-label": "Search key names", spellcheck: "false" })
  const showError = signal => err => signal.aborted || status.prepend(h("span", { role: "alert" }, err.message))

  function render() {
    // A user who opens an internal directory wants to see its contents.
    const canHide = entries.some(e => e.internal) && (prefix === "" || entries.some(e => !e.internal))
    const visible = canHide && !showInternal ? entries.filter(e => !e.internal) : entries
    const toggle = button(showInternal ? "Hide internal keys" : "Show internal keys", () => { showInternal = !showInternal; render() }, "quiet")
    const footnote = entries.some(e => e.usage || e.measuring) ? "Sizes include keys and current values, but not history or storage overhead." : ""
    patch(rows, [table(columns(prefix), visible), h("div", { class: "pager" }, hint(footnote), canHide && toggle)])
  }

  // Sizes need a scan, so a second request fills them in after the names are shown.
  async function measure(added, params, signal) {
    try {
      const page = await get("usage", params, signal)
      for (const e of added) e.usage = page.entries.find(m => m.key === e.key && m.key_base64 === e.key_base64)?.usage
    } finally {
      for (const e of added) e.measuring = false
      render()
    }
  }

  async function loadPage(token, signal) {
    const params = { prefix, limit: pageSize, token }
    status.replaceChildren(loading())
    const page = await get("keys", { ...params, folders: true }, signal).finally(() => signal.aborted || status.replaceChildren())
    const added = page.entries.map(e => ({ ...classify(e), measuring: true }))
    entries.push(...added)
    render()
    if (entries.length === 0) return status.append(hint("No keys found."))
    if (page.more) status.append(hint(`First ${whole(entries.length)} entries`), button("Load more", () => loadPage(page.next_token, signal).catch(showError(signal))))
    measure(added, params, signal).catch(showError(signal))
  }

  // Each request scans for about a second, so the user sees progress and can stop the search.
  async function findNames(signal) {
    for (let scanned = 0, token = ""; ;) {
      const page = await get("keys", { contains: search.value, prefix, limit: pageSize - entries.length, token }, signal)
      entries.push(...page.entries.map(classify))
      render()
      scanned += page.looked
      token = page.next_token
      const progress = `${count(entries.length, "match", "matches")} in ${count(scanned, "key")}`
      if (!token) return status.replaceChildren(hint(progress))
      if (entries.length === pageSize) return status.replaceChildren(hint(progress + ". Narrow the search to see others."))
      status.replaceChildren(hint(progress + " so far…"), button("Stop", () => { listing.abort(); status.replaceChildren(hint(progress + " (stopped)")) }))
    }
  }

  search.oninput = () => {
    listing.abort()
    listing = new AbortController()
    const signal = AbortSignal.any([pageSignal, listing.signal])
    setTimeout(() => {
      if (signal.aborted) return
      entries = []
      status.replaceChildren()
      const request = search.value ? findNames(signal) : loadPage("", signal)
      request.catch(showError(signal))
    }, searchDelay)
  }

  await loadPage("", AbortSignal.any([pageSignal, listing.signal]))
  const box = card("major", prefix === space?.root ? space.title : plainName(prefix) || "All keys", note, rows, status)
  box.querySelector("header").append(search)
  return box
}
