// The login is a token in the session storage of each tab. It is sent with each call, and never part of an address. A
// new tab gets it from the open ones. It is deleted with the last tab, when the user logs out, and after some hours.
//
// A document uses one token for its whole life, and any other login reloads it. So no element, cache, response or pending
// write of one user is left for the next, whichever module holds it.

import { button, h, spelledOut } from "./dom.js"

const name = "kvd-login"
const maxAge = 12 * 3600_000
const tabs = new BroadcastChannel(name)

// The time of the latest login or logout is in the local storage, for tabs that show another site and miss the message.
const changedAt = "kvd-login-changed"

const read = () => {
  const stored = JSON.parse(sessionStorage.getItem(name) ?? "null")
  if (stored && Date.now() - stored.since < maxAge && stored.since >= Number(localStorage.getItem(changedAt))) return stored
  sessionStorage.removeItem(name)
  return null
}
const store = stored => stored ? sessionStorage.setItem(name, JSON.stringify(stored)) : sessionStorage.removeItem(name)

// publish sets the login of all tabs. null logs them out.
function publish(login) {
  localStorage.setItem(changedAt, login?.since ?? Date.now())
  store(login)
  tabs.postMessage({ login })
}

// id stays the same when the user enters the same token again.
const newLogin = (token, id = Date.now()) => ({ token, id, since: Date.now() })

// 'kvctl ui' opens the dashboard with a login behind '#', which browsers do not send to servers.
const secret = location.hash.match(/^#secret=([\w-]+)$/)
if (secret) {
  history.replaceState(null, "", location.pathname)
  publish(newLogin(secret[1]))
} else if (!read()) {
  tabs.onmessage = ({ data }) => data.wanted || store(data.login)
  tabs.postMessage({ wanted: true })
  await new Promise(done => setTimeout(done, 50)) // other tabs respond immediately
}

const own = read()
export const token = own?.token ?? ""
export const hasExpired = () => (read()?.token ?? "") !== token

const root = document.documentElement
let dialog, submitted

// A user who has closed the dialog is not prompted again until they ask to log in. The flag outlives the reload of a logout.
const dismissedFlag = "kvd-login-dismissed"
let isDismissed = !own && sessionStorage.getItem(dismissedFlag) != null
sessionStorage.removeItem(dismissedFlag)

/** @type {() => Error} */
const cancellation = () => Object.assign(new Error("Authentication is required."), { status: 401, reason: "unauthenticated", canceled: true })

/**
 * logIn shows the dialog at the user's request.
 * @type {() => void}
 */
export function logIn() {
  isDismissed = false
  askForLogin().catch(() => {}) // the page stays as it is
}

/**
 * problemOf says why a text cannot be a token. Browsers refuse to send most such characters in a header.
 * @type {(text: string) => string | undefined}
 */
function problemOf(text) {
  const [character] = text.match(/[^!-~]|["']/u) ?? []
  if (!character) return text ? undefined : "Enter a token."
  return `A token cannot contain ${character === " " ? "a space" : spelledOut(character)}. Copy it again, without quotes or other text around it.`
}

const invalidToken = "The token is invalid, has expired or was revoked."
const checkTimeout = 5000

/**
 * rejectionOf has the node check a token before it replaces the login, which would discard the page and its address. If the node
 * cannot tell, only the document's own token is rejected, because that would reveal the hidden page.
 * @type {(text: string) => Promise<string | undefined>}
 */
async function rejectionOf(text) {
  const headers = { Authorization: "Bearer " + text, "Kvd-Dashboard": "1" }
  const response = await fetch("../v1/whoami", { headers, signal: AbortSignal.timeout(checkTimeout) }).catch(() => null)
  if (response?.status === 401) return invalidToken
  return text === token && !response?.ok ? "The node could not check the token. Try again." : undefined
}

// hide takes the user's data off the screen, including the names in the title and the address. It returns its inverse.
function hide() {
  const { title } = document, { href } = location
  root.classList.add("hidden")
  document.title = "kvd"
  if (own) history.replaceState(null, "", location.pathname)
  return () => {
    history.replaceState(own?.id, "", href)
    document.title = title
    root.classList.remove("hidden")
  }
}

function reload() {
  hide()
  document.body.replaceChildren() // or the browser would restore the text of inputs
  location.reload()
}

export function logOut() {
  publish(null)
  reload()
}

// applyLogin continues with the login in the storage.
const applyLogin = () => hasExpired() ? reload() : dialog?.close("resumed")

tabs.onmessage = ({ data }) => {
  if (data.wanted) return read() && tabs.postMessage({ login: read() })
  if (data.login && data.login.since === read()?.since) return
  store(data.login)
  if (data.login || own) applyLogin()
}

// Addresses contain names. Each entry of the history belongs to the login that opened it, and others get the overview.
function claimAddress() {
  const isForeign = history.state != null && history.state !== own?.id
  history.replaceState(own?.id, "", isForeign ? location.pathname : location.href)
}
claimAddress()
addEventListener("hashchange", () => own && dialog ? logOut() : claimAddress())

// The back button can restore a whole document, and the login may have changed in the meantime.
addEventListener("pagehide", () => root.classList.add("hidden"))
addEventListener("pageshow", e => e.persisted && location.reload())

// askForLogin shows a dialog. It returns only if the user enters the same token again, which keeps the text in the page's
// forms. It fails if an unauthenticated user cancels. It does not show the node's error, which can name a key or
// the user.
export function askForLogin(signal) {
  if (isDismissed) return Promise.reject(cancellation())
  submitted ??= new Promise((done, fail) => {
    const unhide = own && hide()
    const input = h("input", { type: "password", required: true, autocomplete: "off", placeholder: "Token", "aria-label": "Token" })
    const problem = h("p", { class: "danger", role: "alert", hidden: true })
    dialog = h("dialog", { class: "login", "aria-labelledby": "who", onclose: () => {
      const isResumed = dialog.returnValue === "resumed"
      isDismissed = !isResumed
      if (own && isDismissed) {
        sessionStorage.setItem(dismissedFlag, "yes")
        return logOut()
      }
      dialog.remove()
      dialog = submitted = null
      if (!own) return fail(cancellation())
      unhide()
      done()
    } }, h("h2", { id: "who" }, "Log in to kvd"),
    h("p", {}, own ? invalidToken : "This cluster requires authentication. Enter a token, or create one with 'kvctl token add USER'. It is stored only for this browser session."),
    h("form", { onsubmit: async e => {
      e.preventDefault()
      const entered = input.value.trim()
      problem.hidden = true
      problem.textContent = problemOf(entered) ?? await rejectionOf(entered)
      problem.hidden = !problem.textContent
      if (!problem.hidden || !input.isConnected) return
      publish(newLogin(entered, entered === token ? own?.id : undefined))
      applyLogin()
    } }, input, problem, h("p", {}, h("button", { class: "main" }, "Log in"), " ", button("Cancel", () => dialog.close(), "quiet"))))
    document.body.append(dialog)
    dialog.showModal()
  })
  return signal ? Promise.race([submitted, new Promise((_, fail) => signal.addEventListener("abort", () => fail(signal.reason)))]) : submitted
}
