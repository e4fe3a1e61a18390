// Lists that the API returns whole, and that the browser filters, sorts and pages. The longer one is, the less often it is loaded.

import { expireCache, isOutdated } from "./api.js"
import { button, h } from "./dom.js"
import { refresh, showsDataFrom } from "./refresh.js"
import { clock } from "./units.js"

// In ms. A list of 10,000 items is loaded every 30 seconds. One that would rest less than minRest is loaded with each refresh.
const restPerItem = 3, minRest = 3000

/** @type {Map<Function, { scope: string, data: any, at: number, rest: number }>} */
const loaded = new Map()
addEventListener("hashchange", () => loaded.clear())

/** @type {(at: number) => HTMLElement} */
const ageOf = at => h("p", { class: "soft note age" }, `As of ${clock(at, { timeStyle: "medium" })} `, button("Refresh", () => {
  expireCache()
  refresh()
}, "quiet"))

/**
 * wholeList returns a function that gets a list. age is a note for the page, or null if the list is loaded with each refresh.
 * @template T
 * @param {(signal: AbortSignal, scope?: string) => Promise<T>} load scope tells whose list it is, such as a lock's name
 * @param {(data: T) => number} countItems
 * @returns {(signal: AbortSignal, scope?: string) => Promise<{ data: T, age: HTMLElement | null }>}
 */
export const wholeList = (load, countItems) => async (signal, scope) => {
  let list = loaded.get(load)
  if (!list || list.scope !== scope || list.rest < minRest || isOutdated(list.at) || Date.now() >= list.at + list.rest) {
    const at = Date.now(), data = await load(signal, scope)
    list = { scope, data, at, rest: restPerItem * countItems(data) }
    loaded.set(load, list)
  }
  showsDataFrom(list.at)
  return { data: list.data, age: list.rest < minRest ? null : ageOf(list.at) }
}
