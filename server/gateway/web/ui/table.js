// Tables, and the one kind of list: a card with a filter, sortable columns and pages. tableCard fills it from an array, and pagedCard
// from the API.

import { isOutdated } from "./api.js"
import { button, h, hint, loading, patch, spelledOut } from "./dom.js"
import { showsDataFrom } from "./refresh.js"
import { clock, sentence, whole } from "./units.js"

/**
 * @template T
 * @typedef {object} Column
 * @property {string} title
 * @property {(item: T) => string | number | null | undefined} value the sort key; null, undefined or "" if unknown
 * @property {(value: any, item: T) => Node | string} format
 * @property {"number" | "text"} kind numbers are right-aligned
 * @property {boolean} [descends] the first click sorts it like numbers, although it has text
 * @property {string} [field] by which the API sorts a pagedCard
 */

/** @type {<T>(title: string, value: Column<T>["value"], format?: Column<T>["format"]) => Column<T>} */
export const text = (title, value, format = String) => ({ title, value, format, kind: "text" })

/** @type {typeof text} */
export const number = (title, value, format = whole) => ({ title, value, format, kind: "number" })

/** @type {<T>(field: string, column: Column<T>) => Column<T>} */
export const sortedBy = (field, column) => ({ ...column, field })

const isKnown = value => value != null && value !== ""
const withValues = (columns, items) => columns.filter(c => items.some(item => isKnown(c.value(item))))
const plainHeader = column => h("th", { scope: "col", class: column.kind }, column.title)

// On a phone, each row becomes a block, and data-head labels its cells.
function cell(column, item) {
  const value = column.value(item)
  return isKnown(value) ? h("td", { "data-head": column.title, class: column.kind }, column.format(value, item))
    : h("td", { class: column.kind + " empty soft" }, "–")
}

const cells = (columns, item) => columns.map(column => cell(column, item))

const render = (headers, rows) => h("div", { class: "wide" }, h("table", { class: "rows" }, h("thead", {}, h("tr", {}, headers)), h("tbody", {}, rows)))

/**
 * table renders one row per item, and omits columns without values.
 * @type {<T>(columns: Column<T>[], items: T[]) => HTMLElement}
 */
export function table(columns, items) {
  const shown = withValues(columns, items)
  return render(shown.map(plainHeader), items.map(item => h("tr", {}, cells(shown, item))))
}

const pageSize = 25
const collator = new Intl.Collator("en", { numeric: true })

const compareBy = (column, direction) => (a, b) => {
  const x = column.value(a), y = column.value(b)
  if (!isKnown(x) || !isKnown(y)) return isKnown(y) - isKnown(x)
  return direction * (column.kind === "number" ? x - y : collator.compare(x, y))
}

// matching searches the text columns. The rows that have the query as a whole word come first.
function matching({ columns, matchesWords }, items, query) {
  if (!query) return items
  const searched = columns.filter(c => c.kind === "text")
  const textOf = item => spelledOut(searched.map(c => c.value(item)).join(" ")).toLowerCase()
  const matches = items.filter(item => textOf(item).includes(query))
  const { exact = [], partial = [] } = Object.groupBy(matches, item => textOf(item).split(/[ ,]/).includes(query) ? "exact" : "partial")
  return matchesWords && exact.length > 0 ? exact : [...exact, ...partial]
}

/**
 * @template T
 * @typedef {object} ListOptions
 * @property {string} kind the card's class
 * @property {string} title
 * @property {string} [empty] the text of a list without items
 * @property {Column<T>[]} columns
 * @property {(item: T) => string | number} [key] identifies an item; by default, its first column does
 * @property {boolean} [matchesWords] in a tableCard of numbered IDs, keeps the filter "n1" from also selecting n10
 */

// holdAfterClick is how long rows stay in place after a click, in ms. A finger or a keyboard does not hover.
const holdAfterClick = 3000

/**
 * listView returns the elements and the controls of a list. onChange is called when the user filters or sorts it.
 * @template T
 * @param {ListOptions<T>} options
 * @param {(column: Column<T>) => boolean} canSort
 * @param {() => void} onChange
 */
function listView({ kind, title, columns, key = columns[0].value }, canSort, onChange) {
  const filter = h("input", { type: "search", placeholder: "Filter", "aria-label": "Filter " + title.toLowerCase(), spellcheck: "false", oninput: onChange })
  const body = h("div", {}), status = h("p", { class: "pager" }), foot = h("div", {})
  const card = h("section", { class: "card " + kind, "data-key": "table " + title }, h("header", {}, h("h2", {}, title), filter), body, status, foot)
  const order = { column: null, direction: 1 }
  let shown = { rows: new Map(), columns: [] }, latest = null, heldUntil = 0

  function sortBy(column) {
    const initial = column.kind === "number" || column.descends ? -1 : 1
    order.direction = column === order.column ? -order.direction : initial
    order.column = column
    onChange()
  }
  const header = column => !canSort(column) ? plainHeader(column)
    : h("th", { scope: "col", class: column.kind, "aria-sort": column === order.column && (order.direction > 0 ? "ascending" : "descending") },
      button(column.title, () => sortBy(column), "sort"))

  function byKey(items) {
    const rows = new Map()
    for (const item of items) {
      let id = String(key(item))
      while (rows.has(id)) id += "+"
      rows.set(id, item)
    }
    return rows
  }

  // While the user points at the rows, one that has left the list keeps its place, or a click would hit its successor.
  function draw() {
    if (!latest) return
    const current = byKey(latest.items)
    const isHeld = shown.rows.size > 0 && (Date.now() < heldUntil || body.querySelector("tbody:hover"))
    shown = isHeld ? { ...shown, rows: new Map([...new Map([...shown.rows, ...current])].slice(0, pageSize)) } : { rows: current, columns: latest.columns }

    const rows = [...shown.rows].map(([id, item]) => {
      const isGone = !current.has(id)
      const row = h("tr", { "data-key": id, class: isGone && "gone", title: isGone && "No longer in this list" }, cells(shown.columns, item))
      if (isGone) for (const action of row.querySelectorAll("button")) action.disabled = true
      return row
    })
    patch(body, rows.length > 0 ? [render(shown.columns.map(header), rows)] : [latest.placeholder].filter(Boolean))
  }
  body.addEventListener("pointerleave", draw)
  body.addEventListener("click", e => { if (e.target.closest("tbody")) heldUntil = Date.now() + holdAfterClick }, { capture: true })

  return {
    card, filter, order,
    // forget lets the next rows replace the displayed ones, because the user has asked for others.
    forget() { shown.rows = new Map() },
    showRows(items, placeholder, allItems = items) {
      latest = { items, placeholder, columns: columns.filter(c => c === order.column || withValues([c], allItems).length > 0) }
      draw()
    },
    showStatus: (...parts) => patch(status, parts.flat().filter(Boolean)),
    showFooter: footer => patch(foot, footer ? [footer] : []),
  }
}

const noMatch = "No rows match the filter."

/**
 * pager returns the position and the buttons of a page, or nothing if it is the only one. total is null if it is unknown.
 * @type {(page: number, rows: number, total: number | null, hasNext: boolean, go: (page: number) => void) => HTMLElement[]}
 */
function pager(page, rows, total, hasNext, go) {
  if (page === 0 && !hasNext) return []
  const start = page * pageSize
  return [
    h("span", { class: "soft" }, rows > 0 && `${whole(start + 1)}–${whole(start + rows)}${total == null ? "" : " of " + whole(total)}`),
    h("button", { disabled: page === 0, onclick: () => go(page - 1) }, "Previous"),
    h("button", { disabled: !hasNext, onclick: () => go(page + 1) }, "Next"),
  ]
}

/**
 * tableCard creates a list whose items are all loaded. It returns a function that updates and returns the card, so the user's
 * choices survive a refresh. query presets the filter when the page is opened.
 * @template T
 * @param {ListOptions<T>} options
 * @returns {(items: T[], query?: string, footer?: Node, empty?: string) => HTMLElement}
 */
export function tableCard(options) {
  let items = [], page = 0, emptyText = ""
  const view = listView(options, () => true, () => go(0))

  // Text that the user has typed stays until the next page, even if a refresh empties the list or takes it away.
  let hasTyped = false
  view.filter.addEventListener("input", () => { hasTyped = true })
  addEventListener("hashchange", () => { hasTyped = false })

  function go(wantedPage) {
    page = wantedPage
    view.forget()
    show()
  }

  function show() {
    view.filter.hidden = items.length === 0 && !hasTyped
    let rows = matching(options, items, spelledOut(view.filter.value).trim().toLowerCase())
    if (view.order.column) rows = rows.toSorted(compareBy(view.order.column, view.order.direction))
    page = Math.max(0, Math.min(page, Math.ceil(rows.length / pageSize) - 1))
    const end = (page + 1) * pageSize, visible = rows.slice(end - pageSize, end)
    view.showRows(visible, hint(items.length === 0 ? emptyText : noMatch), items)
    view.showStatus(pager(page, visible.length, rows.length, end < rows.length, go))
  }

  return (latest, query = "", footer = null, empty = options.empty) => {
    items = latest
    emptyText = empty
    view.showFooter(footer)
    if (!view.card.isConnected && !hasTyped) {
      view.filter.value = spelledOut(query)
      page = 0
      view.forget()
    }
    show()
    return view.card
  }
}

/**
 * @typedef {{ contains: string, sort: string, token: string, limit: number }} PageParams sort is a field, with "-" if it descends
 */

/**
 * @template T
 * @typedef {object} Page
 * @property {T[]} items may be fewer than the limit, or none, even if more follow
 * @property {string} [next_token]
 * @property {number} [looked] how many items the node has examined
 * @property {number} [looked_bytes] their size
 * @property {number} [rest] how much longer the list rests, in ms, if an item is costly to examine
 * @property {number} [total] how many items match, on all pages
 */

/**
 * sliceOf returns a page of a whole list. Its tokens are offsets.
 * @type {<T>(all: T[], token: string, limit: number) => Page<T>}
 */
export function sliceOf(all, token, limit) {
  const end = Number(token) + limit
  return { items: all.slice(Number(token), end), total: all.length, next_token: end < all.length ? String(end) : "" }
}

/**
 * @typedef {object} PagedState
 * @property {unknown} [scope] whose items are listed, such as a queue's name; another scope starts the list afresh
 * @property {string} [query] presets the filter in a new scope
 * @property {number} [total] the number of items without a filter, if the page knows it
 * @property {string} [empty]
 * @property {Node} [footer]
 */

// All in ms. A list is loaded with each refresh of its page, unless it needs a scan. It then rests for each item and byte that the node
// has examined and for each further request, and shows its age. A write ends the rest.
const restPerItem = 1, restPerByte = 1 / 1024, restPerRequest = 1000, maxSilentAge = 5000
const typingDelay = 250, maxPageDelay = 500

/**
 * pagedCard creates a list that the API filters, sorts and pages. It returns a function that reloads the current page and returns
 * the card. That function's reload() loads the page immediately, its filter() returns the filter's text, and its response() the last
 * result of load for the displayed page.
 * @template T
 * @param {ListOptions<T> & { load: (params: PageParams, signal: AbortSignal, scope?: any) => Promise<Page<T>>, hasFilter?: boolean }} options
 * @returns {((state?: PagedState) => Promise<HTMLElement>) & { reload: () => Promise<void>, filter: () => string, response: () => Page<T> | undefined }}
 */
export function pagedCard(options) {
  let state = null
  let tokens = [""] // of the first page, up to the displayed one
  let loaded = null // the displayed page, which is partial during its first load
  let failure = null, request = null, requestedAt = 0
  const view = listView(options, column => column.field != null, () => go([""], typingDelay))
  const contains = () => view.filter.value.trim()
  view.filter.hidden = options.hasFilter === false

  function go(wantedTokens, delay = 0) {
    tokens = wantedTokens
    loaded = null
    failure = null
    const done = reload(delay)
    show()
    return done
  }

  function reload(delay = 0) {
    request?.abort()
    const own = new AbortController()
    request = own
    requestedAt = Date.now()
    return new Promise(start => setTimeout(start, delay)).then(() => loadPage(own.signal)).then(() => null, err => err).then(err => {
      if (own.signal.aborted) return
      request = null
      failure = err
      if (!err && loaded.items.length === 0 && tokens.length > 1) return go(tokens.slice(0, -1))
      show()
    })
  }

  async function loadPage(signal) {
    const { column, direction } = view.order
    const params = { contains: contains(), sort: column ? (direction < 0 ? "-" : "") + column.field : "" }
    const page = { items: [], next: tokens.at(-1), looked: 0, rest: -restPerRequest, at: Date.now(), isPartial: true }
    do {
      signal.throwIfAborted()
      const part = await options.load({ ...params, token: page.next, limit: pageSize - page.items.length }, signal, state.scope)
      signal.throwIfAborted()
      page.items.push(...part.items)
      page.next = part.next_token
      page.response = part
      page.looked += part.looked ?? 0
      page.rest += restPerRequest + restPerItem * (part.looked ?? 0) + restPerByte * (part.looked_bytes ?? 0) + (part.rest ?? 0)
      if (!loaded) view.forget()
      if (!loaded || loaded.isPartial) loaded = page
      page.isPartial = Boolean(page.next) && page.items.length < pageSize
      if (page.isPartial) show()
    } while (page.isPartial)
    page.restUntil = Date.now() + page.rest
    loaded = page
  }

  function show() {
    view.card.setAttribute("aria-busy", !loaded && !failure)
    const problem = failure && h("span", { class: "danger", role: "alert" }, "Failed to load this list. " + sentence(failure.message))
    if (!loaded) {
      // The previous rows stay until their successors arrive, so that the page keeps its height.
      if (!failure) return
      clear(null)
      return view.showStatus(problem)
    }

    const { items, next, response: { total }, looked, at, isPartial } = loaded
    view.showRows(items, !isPartial && hint(contains() ? noMatch : state.empty ?? options.empty))
    if (isPartial) return view.showStatus(problem || h("span", { class: "soft" }, `Searching… ${whole(looked)} examined so far.`))

    const age = (failure || Date.now() - at > maxSilentAge) && h("span", { class: "soft age" }, `As of ${clock(at, { timeStyle: "medium" })} `,
      h("button", { class: "quiet", onclick: () => reload() }, "Refresh"))
    const known = next ? total ?? (contains() ? null : state.total) : (tokens.length - 1) * pageSize + items.length
    const [position, ...buttons] = pager(tokens.length - 1, items.length, known, Boolean(next),
      page => loaded && go(page < tokens.length ? tokens.slice(0, -1) : [...tokens, next]))
    view.showStatus(position, problem, age, buttons)
  }

  function clear(placeholder) {
    view.forget()
    view.showRows([], placeholder)
    view.showStatus()
  }

  addEventListener("hashchange", () => {
    request?.abort()
    request = null
    loaded = null
  })

  async function update(latest = {}) {
    const isNewScope = !state || state.scope !== latest.scope
    state = latest
    view.showFooter(state.footer)
    if (isNewScope) view.filter.value = state.query ?? ""

    let done
    if (isNewScope || (!loaded && !request && !failure)) {
      clear(loading())
      done = go(isNewScope ? [""] : tokens)
    } else if (isOutdated(requestedAt) || (!request && (failure || Date.now() >= loaded.restUntil))) {
      done = reload()
    }
    // A scan must not hold up the rest of the page.
    await Promise.race([done, new Promise(expire => setTimeout(expire, maxPageDelay))])
    show()
    if (loaded) showsDataFrom(loaded.at)
    return view.card
  }
  return Object.assign(update, { reload: () => reload(), filter: contains, response: () => loaded?.response })
}
