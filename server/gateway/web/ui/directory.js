// The key browser's listing of a prefix.

import { get } from "./api.js"
import { button, h, hint, link } from "./dom.js"
import { isMetadata, keyspaceOf, plainName } from "./keyspaces.js"
import { keyOf } from "./names.js"
import { mayAll, none } from "./permissions.js"
import { refresh } from "./refresh.js"
import { number, pagedCard, text } from "./table.js"
import { bytes, clock, sum, whole } from "./units.js"

/**
 * @typedef {{ keys: number, bytes: number, accuracy: "exact" | "estimated" | "lower_bound" }} Usage
 * @typedef {{ due: number, at?: number, byName?: Map<string, Usage>, error?: Error }} Sizes of one page
 * @typedef {{ name: string, prefix: string, folder: boolean, internal: boolean, sizes?: Sizes }} Entry
 * @typedef {{ contains: string, token: string, limit: number }} Params
 */

const sizeSigns = { exact: "", estimated: "≈ ", lower_bound: "≥ " }

// A page whose internal keys are hidden is topped up with at most maxRequests before its first rows are shown.
const maxRequests = 8

// Sizes need a scan, so they are measured again only after minRest, plus restPerKey for each key that they cover (in ms).
const minRest = 5000, restPerKey = 1
const maxMeasuredPages = 8

/**
 * visit is the state of the displayed directory. isInternal is set if it has only internal keys.
 * @type {{ prefix: string, showsInternal: boolean, hasInternal: boolean, isInternal: boolean, sizesByToken: Map<string, Sizes>, sizes?: Sizes }}
 */
let visit

/** @type {(entry: Entry) => boolean} */
const isVisible = entry => !entry.internal || visit.showsInternal || visit.isInternal

/** @type {(name: string, entry: Entry) => HTMLElement} */
function entryName(name, { prefix, folder }) {
  const otherSpace = !keyspaceOf(prefix) && keyspaceOf(name)
  const label = otherSpace ? `${plainName(name)} (${otherSpace.title})` : name.slice(prefix.length) || plainName(name)
  return h(folder ? "b" : "span", { class: "name", title: name }, link("keys", name, label))
}

/** @type {(format: (usage: Usage) => string) => (entry: Entry) => string | undefined} */
const usageText = format => ({ name, sizes }) => {
  if (sizes && !sizes.byName && !sizes.error) return "…"
  const usage = sizes?.byName?.get(name)
  return usage && format(usage)
}
const keyCount = usageText(u => (u.accuracy === "lower_bound" ? "≥ " : "") + whole(u.keys))

/** @type {(prefix: string, found: object[]) => Entry[]} */
const entriesOf = (prefix, found) => found.map(e => {
  const name = keyOf(e)
  return { name, prefix, folder: e.folder, internal: keyspaceOf(prefix) ? isMetadata(name) : Boolean(e.internal) }
})

/**
 * measure returns the sizes of a page. They are filled in later, so that they do not delay the names.
 * @type {(params: { prefix: string, token: string, limit: number }) => Sizes}
 */
function measure(params) {
  const { sizesByToken } = visit
  if (!sizesByToken.has(params.token)) {
    if (sizesByToken.size === maxMeasuredPages) sizesByToken.clear()
    sizesByToken.set(params.token, { due: 0 })
  }
  const sizes = sizesByToken.get(params.token), at = Date.now()
  if (at < sizes.due) return sizes

  sizes.due = Infinity
  get("usage", params).then(({ entries }) => {
    const due = Date.now() + minRest + restPerKey * sum(entries.map(e => e.usage?.keys ?? 0))
    Object.assign(sizes, { at, due, byName: new Map(entries.map(e => [keyOf(e), e.usage])), error: undefined })
    if (visit.sizes === sizes) refresh()
  }, error => Object.assign(sizes, { due: Date.now() + minRest, byName: undefined, error }))
  return sizes
}

/** @type {(params: Params, signal: AbortSignal, prefix: string) => Promise<{ items: Entry[], next_token?: string }>} */
async function loadNames({ token, limit }, signal, prefix) {
  const all = [], visible = () => all.filter(isVisible)
  let next = token
  for (let requests = 0; requests === 0 || (next && requests < maxRequests && visible().length < limit); requests++) {
    const page = await get("keys", { prefix, folders: true, token: next, limit: limit - visible().length }, signal)
    all.push(...entriesOf(prefix, page.entries))
    // A user who opens an internal directory wants to see its contents.
    if (!next) visit.isInternal = prefix !== "" && all.every(e => e.internal)
    next = page.next_token
  }

  visit.hasInternal ||= all.some(e => e.internal)
  visit.sizes = all.length > 0 ? measure({ prefix, token, limit: all.length }) : undefined
  return { items: visible().map(e => ({ ...e, sizes: visit.sizes })), next_token: next }
}

/** @type {(params: Params, signal: AbortSignal, prefix: string) => Promise<{ items: Entry[], next_token?: string, looked: number }>} */
async function findNames({ contains, token, limit }, signal, prefix) {
  visit.sizes = undefined
  const page = await get("keys", { prefix, contains, token, limit, internal: visit.showsInternal || visit.isInternal }, signal)
  return { ...page, items: entriesOf(prefix, page.entries).filter(isVisible) }
}

const list = pagedCard({
  kind: "major",
  title: "Keys",
  load: (params, signal, prefix) => (params.contains ? findNames : loadNames)(params, signal, prefix),
  columns: [
    text("Name", e => e.name, entryName),
    text("Type", e => (e.internal ? "internal " : "") + (e.folder ? "directory" : "key"), type => h("span", { class: "soft" }, type)),
    number("Keys", e => e.folder ? keyCount(e) : null, String),
    number("Size", usageText(u => sizeSigns[u.accuracy] + bytes(u.bytes)), String),
  ],
})

/** @type {() => HTMLElement} */
function footer() {
  const { sizes, showsInternal, hasInternal, isInternal } = visit
  const note = sizes?.error ? "Failed to measure the sizes: " + sizes.error.message
    : sizes?.at ? `Sizes as of ${clock(sizes.at, { timeStyle: "medium" })}. They include keys and current values, but not history or storage overhead.` : ""
  return h("div", { class: "pager" }, hint(note), hasInternal && !isInternal && button(showsInternal ? "Hide internal keys" : "Show internal keys", async () => {
    visit.showsInternal = !showsInternal
    visit.sizesByToken.clear()
    await list.reload()
    refresh()
  }, "quiet"))
}

/**
 * directory returns a card with the keys and directories under a prefix.
 * @type {(prefix: string) => Promise<HTMLElement>}
 */
export function directory(prefix) {
  if (visit?.prefix !== prefix) visit = { prefix, showsInternal: false, hasInternal: false, isInternal: false, sizesByToken: new Map() }
  return list({ scope: prefix, empty: none(prefix ? "keys with this prefix" : "keys", mayAll("read", prefix)), footer: footer() })
}
