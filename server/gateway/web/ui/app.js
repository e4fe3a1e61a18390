import { account } from "./account.js"
import { results } from "./actions.js"
import { Failure, get } from "./api.js"
import { button, card, h, loading, patch, spelledOut } from "./dom.js"
import { patchKeepingDrafts } from "./drafts.js"
import { logIn, logOut, token } from "./login.js"
import { decodeName } from "./names.js"
import { linksToOtherNodes, noteNodes } from "./othernodes.js"
import { causeOfDelay } from "./outage.js"
import { may, mayOpen, viewerFor } from "./permissions.js"
import { onRefresh, startDrawing } from "./refresh.js"
import { clock, sentence } from "./units.js"
import * as access from "./access.js"
import * as backups from "./backups.js"
import * as job from "./job.js"
import * as keys from "./keys.js"
import * as lease from "./lease.js"
import * as leases from "./leases.js"
import * as lock from "./lock.js"
import * as nodes from "./nodes.js"
import * as overview from "./overview.js"
import * as queue from "./queue.js"
import * as queues from "./queues.js"
import * as search from "./search.js"
import * as services from "./services.js"
import * as shards from "./shards.js"
import * as waits from "./waits.js"

// Each page is a module. Its draw(rest, signal) returns the page's elements; rest is the part of the address after the
// page's name. It is drawn again every two seconds while its tab is visible, also after an error. A page that is not
// in the navigation bar exports the section that it belongs to.
const pages = { overview, nodes, shards, keys, waits, backups, access, services, queues, queue, job, leases, lease, lock, search }
// The page of one object leads to their list if its address has no name.
const lists = { queue: "queues", job: "queues", lease: "leases", lock: "waits" }
const titles = { overview: "Overview", nodes: "Nodes", shards: "Shards", keys: "Keys", waits: "Locks and queues", backups: "Backups", access: "Access", services: "Services" }
const refreshEvery = 2000

const main = h("main", { id: "main", tabindex: -1 })
const footer = h("p", { class: "footer soft", role: "status" })
const alarm = h("p", { class: "alarm", role: "alert", hidden: true })
const clusterLabel = h("span", { class: "cluster clipped", hidden: true })
const userInfo = h("span", { class: "user soft" })
const nav = h("nav", { "aria-label": "Pages" }, Object.entries(titles).map(([name, title]) => h("a", { href: "#/" + name, "data-page": name }, title)))
const searchBox = h("input", { type: "search", placeholder: "Search", "aria-label": "Search by name", autocapitalize: "off", spellcheck: "false" })

document.body.append(
  h("a", { class: "skip", href: "#main", onclick: e => { e.preventDefault(); main.focus() } }, "Skip to content"),
  h("header", { class: "bar" }, h("a", { class: "brand", href: "#/overview" }, h("img", { src: "icon.svg", alt: "", width: 22, height: 22 }), "kvd"), clusterLabel, nav,
    h("form", { role: "search", onsubmit: e => { e.preventDefault(); searchBox.blur(); search.submit(searchBox.value) } }, searchBox, h("kbd", { "aria-hidden": true }, "/")),
    userInfo, button("◐", switchTheme, "theme")),
  alarm, main, footer, results)
Object.assign(document.querySelector(".theme"), { title: "Toggle dark mode", ariaLabel: "Toggle dark mode" })

const theme = "kvd-theme"
document.documentElement.dataset.theme = localStorage.getItem(theme) ?? ""
function switchTheme() {
  const root = document.documentElement
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches
  root.dataset.theme = dark ? "light" : "dark"
  localStorage.setItem(theme, root.dataset.theme)
}

let drawing = new AbortController() // aborts the latest show
let redraw // the timer of the next refresh
let clusterRequest // for the label, until it has failed
let drawnAt // when the current page was last drawn; 0: never
let dataTime // of the oldest data on the page
let staleCause // what the alarm says; null while it is hidden
let denial // why the current page was denied, and to which identity

// A page without new data for staleAfter is marked as stale. While a node responds slowly, the page is refreshed less
// often, but at least every maxRefresh.
const staleAfter = 10_000, maxRefresh = 5000

// markStale greys out the page, and says why its data may be outdated.
function markStale(why, error) {
  staleCause = why
  main.classList.add("old")
  patch(alarm, [h("span", {}, `${why} Showing data from ${clock(dataTime, { timeStyle: "medium" })}.`), linksToOtherNodes(error)])
  alarm.hidden = false
}

/**
 * markLate marks a page whose refresh is still in flight.
 * @type {(signal: AbortSignal) => Promise<void>}
 */
async function markLate(signal) {
  if (!staleCause) markStale("Waiting for a response.")
  const marked = staleCause, cause = await causeOfDelay()
  if (!signal.aborted && staleCause === marked) markStale(cause)
}

/** @type {(err: Failure) => HTMLElement} */
function failureCard(err) {
  const [title, cause] = err.reason === "not_member" ? ["This node is not a member of the cluster", "It was removed, or has not joined yet."]
    : ["Failed to load this page", sentence(err.message)]
  return h("section", { class: "card verdict bad" }, h("div", {}, h("h1", {}, title), h("p", {}, cause, " This page retries by itself.", linksToOtherNodes(err))))
}

function unmarkStale() {
  staleCause = null
  main.classList.remove("old")
  alarm.hidden = true
}

// drawPermitted returns the elements of a page, or else explains what the viewer may see.
async function drawPermitted(name, rest, signal) {
  const caller = await viewerFor(name, signal)
  signal.throwIfAborted()
  showIdentity(caller)
  if (!mayOpen(caller, name)) return account(caller)

  // Nodes record each denied request, so it is repeated only once the viewer's permissions have changed.
  if (denial?.identity !== JSON.stringify(caller ?? null)) {
    denial = null
    try {
      return await pages[name].draw(rest, signal)
    } catch (err) {
      if (err.reason !== "denied") throw err
      const current = await get("whoami", {}, signal)
      if (current.mode !== "on") throw err // this port serves no keys
      denial = { message: err.message, caller: current, identity: JSON.stringify(caller ?? null) }
    }
  }
  return [mayOpen(denial.caller, name) && card("all", "Permission required", null, h("p", {}, denial.message)), account(denial.caller)]
}

// show draws the page that the address names. Each call aborts the one before.
async function show(refresh) {
  clearTimeout(redraw)
  drawing.abort()
  drawing = new AbortController()
  const signal = drawing.signal
  const [, name, encoded] = location.hash.match(/^#\/(\w+)\/?(.*)$/s) ?? [null, "overview", ""]
  if (encoded === "" && Object.hasOwn(lists, name)) return location.replace("#/" + lists[name])
  const page = pages[name] ?? overview, rest = decodeName(encoded)
  for (const a of nav.children) {
    if (a.dataset.page !== (page.section ?? name)) a.removeAttribute("aria-current")
    else if (!a.hasAttribute("aria-current")) {
      a.setAttribute("aria-current", "page")
      a.scrollIntoView({ block: "nearest", inline: "center" })
    }
  }
  document.title = `${spelledOut(page.titleOf?.(rest) || titles[name] || "Overview")} · kvd`
  main.setAttribute("aria-busy", !refresh)
  const started = performance.now(), timeOfData = startDrawing()
  if (!refresh) {
    drawnAt = 0
    denial = null
  }
  if (!main.hasChildNodes()) {
    main.append(loading())
    footer.textContent = ""
  }
  const staleTimer = drawnAt && setTimeout(markLate, Math.max(500, drawnAt + staleAfter - Date.now()), signal)
  signal.addEventListener("abort", () => clearTimeout(staleTimer))
  try {
    const elements = await drawPermitted(name in pages ? name : "overview", rest, signal)
    if (signal.aborted) return
    patchKeepingDrafts(main, [elements].flat(Infinity).filter(Boolean))
    drawnAt = Date.now()
    dataTime = timeOfData()
    footer.textContent = "Last updated " + clock(dataTime, { timeStyle: "medium" })
  } catch (err) {
    if (signal.aborted) return
    clearTimeout(staleTimer)
    // A removed node will not have newer data, so its page does not stay.
    if (err.reason === "not_member") drawnAt = 0
    if (!drawnAt) unmarkStale()
    if (!(err instanceof Failure) && !err.canceled) console.error(err)
    if (err.canceled) {
      footer.textContent = ""
      patchKeepingDrafts(main, [h("section", { class: "card" }, h("h1", {}, "Authentication required"), h("p", {}, button("Log in", logIn, "main")))])
      return
    }
    if (drawnAt) markStale(sentence(err.message), err)
    else {
      footer.textContent = ""
      patchKeepingDrafts(main, [failureCard(err)])
    }
    if (!document.hidden) redraw = setTimeout(() => show(true), refreshEvery)
    return
  }
  clearTimeout(staleTimer)
  unmarkStale()
  main.removeAttribute("aria-busy")
  if (!document.hidden) redraw = setTimeout(() => show(true), Math.min(maxRefresh, Math.max(refreshEvery, 4 * (performance.now() - started))))
}

/** @type {(caller?: import("./permissions.js").Caller) => void} */
function showIdentity(caller) {
  const hasUser = caller != null && caller.mode !== "off"
  patch(userInfo, [
    hasUser && h("span", { class: "clipped", title: caller.user }, caller.user),
    token ? button("Log out", logOut, "quiet") : hasUser && caller.user === "anonymous" && button("Log in", logIn, "quiet"),
  ].filter(Boolean))
  for (const a of nav.children) a.hidden = a.dataset.page !== "overview" && !mayOpen(caller, a.dataset.page)
  if (may("view") && !clusterRequest) clusterRequest = showCluster().catch(() => { clusterRequest = null })
}

/** @type {() => Promise<void>} */
async function showCluster() {
  const cluster = await get("cluster")
  noteNodes(cluster.nodes)
  clusterLabel.textContent = "Cluster " + cluster.cluster_id.slice(0, 8)
  clusterLabel.title = "Cluster ID: " + cluster.cluster_id
  clusterLabel.hidden = false
}

const help = h("dialog", { "aria-labelledby": "help", onclick: e => e.target === help && help.close() }, h("h2", { id: "help" }, "Keyboard shortcuts"),
  h("dl", { class: "keys" }, Object.entries({ "/": "Search by name", "1 – 8": "Go to a page", "t": "Toggle dark mode", "← →": "Move the chart cursor", "?": "Show keyboard shortcuts" })
    .map(([key, action]) => [h("dt", {}, h("kbd", {}, key)), h("dd", {}, action)])),
  h("p", {}, button("Close", () => help.close())))
document.body.append(help)

onRefresh(() => show(true))
addEventListener("hashchange", () => { main.replaceChildren(); show(); scrollTo(0, 0) })
document.addEventListener("visibilitychange", () => document.hidden || show(true))
addEventListener("keydown", e => {
  if (e.key === "Escape" && e.target === searchBox) searchBox.blur()
  if (e.target.matches("input, textarea, select") || e.ctrlKey || e.metaKey || e.altKey || document.querySelector("dialog[open]")) return
  if (e.key === "/") { e.preventDefault(); searchBox.focus() }
  if (e.key === "?") help.showModal()
  if (e.key === "t") switchTheme()
  if (e.key in [...Array(9).keys()] && e.key > 0) location.hash = "#/" + Object.keys(pages)[e.key - 1]
})
showIdentity()
show()
