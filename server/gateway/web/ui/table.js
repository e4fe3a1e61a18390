import { button, h, hint, patch, spelledOut } from "./dom.js"
import { whole } from "./units.js"

/**
 * @template T
 * @typedef {object} Column
 * @property {string} title
 * @property {(item: T) => string | number | null | undefined} value the sort key; null, undefined or "" if unknown
 * @property {(value: any, item: T) => Node | string} format
 * @property {"number" | "text"} kind numbers are right-aligned
 */

/** @type {<T>(title: string, value: Column<T>["value"], format?: Column<T>["format"]) => Column<T>} */
export const text = (title, value, format = String) => ({ title, value, format, kind: "text" })

/** @type {typeof text} */
export const number = (title, value, format = whole) => ({ title, value, format, kind: "number" })

const isKnown = value => value != null && value !== ""
const withValues = (columns, items) => columns.filter(c => items.some(item => isKnown(c.value(item))))
const plainHeader = column => h("th", { scope: "col", class: column.kind }, column.title)

// On a phone, each row becomes a block, and data-head labels its cells.
function cell(column, item) {
  const value = column.value(item)
  return isKnown(value) ? h("td", { "data-head": column.title, class: column.kind }, column.format(value, item))
    : h("td", { class: column.kind + " empty soft" }, "–")
}

const render = (columns, items, header) => h("div", { class: "wide" }, h("table", { class: "rows" },
  h("thead", {}, h("tr", {}, columns.map(header))),
  h("tbody", {}, items.map(item => h("tr", {}, columns.map(column => cell(column, item)))))))

/**
 * table renders one row per item, and omits columns without values.
 * @type {<T>(columns: Column<T>[], items: T[]) => HTMLElement}
 */
export const table = (columns, items) => render(withValues(columns, items), items, plainHeader)

const pageSize = 25
const collator = new Intl.Collator("en", { numeric: true })

const compareBy = (column, direction) => (a, b) => {
  const x = column.value(a), y = column.value(b)
  if (!isKnown(x) || !isKnown(y)) return isKnown(y) - isKnown(x)
  return direction * (column.kind === "number" ? x - y : collator.compare(x, y))
}

// matching searches the text columns. Whole words take precedence, so that "n1" does not also select n10.
function matching(columns, items, query) {
  if (!query) return items
  const searched = columns.filter(c => c.kind === "text")
  const textOf = item => spelledOut(searched.map(c => c.value(item)).join(" ")).toLowerCase()
  const partial = items.filter(item => textOf(item).includes(query))
  const exact = partial.filter(item => textOf(item).split(/[ ,]/).includes(query))
  return exact.length > 0 ? exact : partial
}

/**
 * tableCard creates a card with a table that can be sorted, filtered and paged. It returns a function that updates and
 * returns the card, so the user's choices survive a refresh. query presets the filter when the page is opened.
 * @template T
 * @param {{ kind: string, title: string, empty?: string, columns: Column<T>[] }} options
 * @returns {(items: T[], query?: string, footer?: Node) => HTMLElement}
 */
export function tableCard({ kind, title, empty, columns }) {
  let items = [], page = 0, sortColumn = null, direction = 1
  const filter = h("input", { type: "search", placeholder: "Filter", "aria-label": "Filter " + title.toLowerCase(), spellcheck: "false", oninput: () => show(0) })
  const body = h("div", {}), foot = h("div", {})
  const card = h("section", { class: "card " + kind, "data-key": "table " + title }, h("header", {}, h("h2", {}, title), filter), body, foot)

  function sortBy(column) {
    const initial = column.kind === "number" ? -1 : 1
    direction = column === sortColumn ? -direction : initial
    sortColumn = column
    show(0)
  }
  const header = column => h("th", { scope: "col", class: column.kind, "aria-sort": column === sortColumn && (direction > 0 ? "ascending" : "descending") },
    button(column.title, () => sortBy(column), "sort"))

  function show(wantedPage) {
    filter.hidden = items.length === 0
    let rows = matching(columns, items, spelledOut(filter.value).trim().toLowerCase())
    if (rows.length === 0) return patch(body, [hint(items.length === 0 ? empty : "No rows match the filter.")])
    if (sortColumn) rows = rows.toSorted(compareBy(sortColumn, direction))
    page = Math.min(wantedPage, Math.ceil(rows.length / pageSize) - 1)
    const start = page * pageSize, end = Math.min(rows.length, start + pageSize)
    const pager = h("p", { class: "pager" }, h("span", { class: "soft" }, `${whole(start + 1)}–${whole(end)} of ${whole(rows.length)}`),
      h("button", { disabled: page === 0, onclick: () => show(page - 1) }, "Previous"),
      h("button", { disabled: end === rows.length, onclick: () => show(page + 1) }, "Next"))
    patch(body, [render(withValues(columns, items), rows.slice(start, end), header), ...rows.length > pageSize ? [pager] : []])
  }

  return (latest, query = "", footer = null) => {
    items = latest
    patch(foot, footer ? [footer] : [])
    if (!card.isConnected) {
      filter.value = spelledOut(query)
      page = 0
    }
    show(page)
    return card
  }
}
