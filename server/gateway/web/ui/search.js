// The search of the top bar, and its page of results.

import { get } from "./api.js"
import { addressOf, card, h, hint, link } from "./dom.js"
import { jobFinder, maxSearchedQueues, searchJobs } from "./jobsearch.js"
import { newKey } from "./keyforms.js"
import { keyspaceOf, plainName } from "./keyspaces.js"
import { maxLeasePage, seesAllLeases } from "./leases.js"
import { allLocks } from "./locks.js"
import { keyOf } from "./names.js"
import { may, mayAll, maySome, queuePrefix } from "./permissions.js"
import { getQueues } from "./queues.js"
import { queueNameOf } from "./queuestatus.js"
import { refresh } from "./refresh.js"
import { pagedCard, sliceOf, text } from "./table.js"
import { count } from "./units.js"

/**
 * @typedef {{ name: string, label?: string, note?: string }} Match
 * @typedef {import("./table.js").Page<Match>} Page
 * @typedef {(query: string, token: string, limit: number, signal: AbortSignal) => Promise<Page>} Finder
 */

export const titleOf = query => "Search " + [...query].slice(0, 60).join("")

/** @type {(name: string, query: string) => boolean} */
const contains = (name, query) => name.toLowerCase().includes(query.toLowerCase())

/**
 * amongNames searches a whole list. An exact match comes first.
 * @type {(list: (signal: AbortSignal) => Promise<string[]>) => Finder}
 */
const amongNames = list => async (query, token, limit, signal) => {
  const names = (await list(signal)).filter(name => contains(name, query)).toSorted((a, b) => (b === query) - (a === query))
  return sliceOf(names.map(name => ({ name })), token, limit)
}

/**
 * exactFirst looks up the name itself before it scans for others, which may take long. The tokens of the scan get the prefix "+".
 * @type {(lookUp: (query: string, signal: AbortSignal) => Promise<Match[]>, scan: Finder) => Finder}
 */
const exactFirst = (lookUp, scan) => async (query, token, limit, signal) => {
  if (token === "") return { items: await lookUp(query, signal), next_token: "+" }
  const page = await scan(query, token.slice(1), limit, signal)
  return { items: page.items.filter(match => match.name !== query), looked: page.looked, next_token: page.next_token && "+" + page.next_token }
}

const findNodes = amongNames(async signal => may("view") ? (await get("cluster", {}, signal)).nodes.map(node => node.id) : [])
const findLocks = amongNames(async signal => (await allLocks(signal)).data.map(lock => lock.lock))

/** @type {(params: object, signal: AbortSignal) => Promise<Page>} */
async function listQueues(params, signal) {
  const page = await getQueues(params, signal)
  return { ...page, items: page.queues.map(queue => ({ name: queueNameOf(queue), note: queue.dead > 0 ? count(queue.dead, "dead letter") : undefined })) }
}

/** @type {(query: string, signal: AbortSignal) => Promise<Match[]>} */
async function lookUpQueue(query, signal) {
  const keys = queuePrefix(query)
  if (!may("read", keys)) return []
  const found = (await listQueues({ prefix: query, limit: 1 }, signal)).items.filter(match => match.name === query)
  // Lists lack an empty queue, but a permission for exactly this one shows that it exists.
  return found.length > 0 || mayAll("read", keys.slice(0, -1)) ? found : [{ name: query }]
}

const findQueues = exactFirst(lookUpQueue, (query, token, limit, signal) => listQueues({ contains: query, sort: "-dead", token, limit }, signal))

/** @type {Finder} */
async function findJobs(query, token, limit, signal) {
  const { matches, ...cost } = await searchJobs(query, signal)
  return { ...sliceOf(matches, token, limit), ...cost }
}

/** @type {Finder} */
async function findLeases(query, token, limit, signal) {
  if (!/^[\da-f]{1,16}$/i.test(query)) return { items: [] }
  // The API's filter also reads the keys of each lease. Its token is the ID after which the list continues.
  const page = await get("leases", { token, limit: maxLeasePage }, signal)
  const ids = page.leases.map(l => l.lease).filter(id => contains(id, query))
  return { items: ids.slice(0, limit).map(name => ({ name })), looked: page.leases.length, next_token: ids.length > limit ? ids[limit - 1] : page.next_token }
}

/** @type {(name: string, note?: string) => Match} */
const keyMatch = (name, note = keyspaceOf(name)?.title) => ({ name, label: plainName(name), note })

const findKeys = exactFirst(async (query, signal) => {
  if (!may("read", query)) return []
  const { versions } = await get("history", { key: query, limit: 1 }, signal)
  return versions.map(newest => keyMatch(query, newest.type === "delete" ? "deleted" : undefined))
}, async (query, token, limit, signal) => {
  if (!maySome("read")) return { items: [] }
  const page = await get("keys", { contains: query, token, limit }, signal)
  return { ...page, items: page.entries.map(entry => keyMatch(keyOf(entry))) }
})

// In a search, settled has the matches of each kind that is known to have none, one or several; it keeps at most two.
/** @type {(query: string | null, opensSoleMatch: boolean) => { query: string | null, settled: Map<string, Match[]>, opensSoleMatch: boolean, offersKey: boolean }} */
const newSearch = (query, opensSoleMatch) => ({ query, settled: new Map(), opensSoleMatch, offersKey: false })
let current = newSearch(null, false)

/** @type {(title: string, page: string, find: Finder) => { page: string, list: ReturnType<typeof pagedCard> }} */
function searchIn(title, page, find) {
  let seen = []
  async function load({ token, limit }, signal, query) {
    const result = await find(query, token, limit, signal).catch(err => {
      if (!signal.aborted) current.settled.delete(page) // so that the list shows its error
      throw err
    })
    signal.throwIfAborted()
    seen = [...token ? seen : [], ...result.items].slice(0, 2)
    if (query === current.query && (!result.next_token || seen.length > 1)) settle(page, seen)
    return result
  }

  const describe = (name, { label = name, note }) =>
    h("span", { class: "message" }, link(page, name, label || name), note && h("span", { class: "soft" }, ` (${note})`))
  return { page, list: pagedCard({ kind: "all", title: title + "s", hasFilter: false, empty: "No matches.", columns: [text(title, m => m.name, describe)], load }) }
}

const kinds = [
  searchIn("Node", "nodes", findNodes),
  searchIn("Lock", "lock", findLocks),
  searchIn("Queue", "queue", findQueues),
  searchIn("Job", "job", findJobs),
  searchIn("Lease", "lease", findLeases),
  searchIn("Key", "keys", findKeys),
]

/**
 * settle records the matches of one kind. Once all are known, it opens the only one.
 * @type {(page: string, matches: Match[]) => void}
 */
function settle(page, matches) {
  const isNew = !current.settled.has(page)
  current.settled.set(page, matches)
  if (!isNew || current.settled.size < kinds.length) return

  const addresses = [...current.settled].flatMap(([target, found]) => found.map(match => addressOf(target, match.name)))
  if (current.opensSoleMatch && addresses.length === 1) location.replace(addresses[0])
  else refresh()
  current.opensSoleMatch = false
}

/**
 * submit opens the only thing that matches, or else lets the user choose.
 * @type {(typed: string) => void}
 */
export function submit(typed) {
  const query = typed.trim(), address = query ? addressOf("search", query) : addressOf("keys", "")
  if (address === location.hash) return
  current = newSearch(query, true)
  location.hash = address
}

export async function draw(typed) {
  const query = typed.trim()
  if (query === "") return card("all", "Search", null, hint("Enter a name in the top bar."))
  if (query !== current.query) current = newSearch(query, false)
  const cards = await Promise.all(kinds.map(kind => kind.list({ scope: query })))
  const shown = cards.filter((_, i) => current.settled.get(kinds[i].page)?.length !== 0)
  current.offersKey ||= shown.length === 0 // a later error or match must not discard what the user has typed
  const seesAll = may("view") && mayAll("lock") && mayAll("read") && seesAllLeases()
  const noMatch = `No node, lock, queue, lease or key ${seesAll ? "" : "that you may see "}has this text in its name.`
  return [
    h("p", { class: "path" }, "Search › ", h("b", {}, query)),
    shown.length > 0 ? shown : card("major", "No matches", null, hint(noMatch)),
    current.offersKey && [newKey(query), maySome("read", "queue/") && jobFinder(query)],
    h("p", { class: "note soft" }, `A job is found by its whole name or ID, in the first ${maxSearchedQueues} queues. `,
      "The search for keys is case-sensitive, and finds a deleted key only by its whole name. ",
      maySome("read", query) && link("keys", query, "Browse the keys with this prefix")),
  ]
}
