// The login is a token in the session storage of each tab. It is sent with each call, and never part of an address. A
// new tab gets it from the open ones. It is deleted with the last tab, when the user logs out, and after some hours.

import { button, h } from "./dom.js"

const name = "kvd-login"
const maxAge = 12 * 3600_000
const tabs = new BroadcastChannel(name)

const read = () => {
  const stored = JSON.parse(sessionStorage.getItem(name) ?? "null")
  if (stored && Date.now() - stored.since < maxAge) return stored
  sessionStorage.removeItem(name)
  return null
}
const store = stored => stored ? sessionStorage.setItem(name, JSON.stringify(stored)) : sessionStorage.removeItem(name)

export const login = {
  get token() { return read()?.token ?? "" },
  set token(token) {
    store(token ? { token, since: Date.now() } : null)
    tabs.postMessage(token ? { login: read() } : { out: true })
  },
  changed: () => {}, // set by app.js
}

tabs.onmessage = ({ data }) => {
  if (data.wanted && read()) tabs.postMessage({ login: read() })
  if (data.login && !read()) {
    store(data.login)
    dialog?.close()
    login.changed()
  }
  if (data.out && read()) {
    store(null)
    login.changed()
  }
}

// 'kvctl ui' opens the dashboard with a login behind '#', which browsers do not send to servers.
const secret = location.hash.match(/^#secret=([\w-]+)$/)
if (secret) {
  history.replaceState(null, "", location.pathname)
  login.token = secret[1]
} else if (!read()) {
  tabs.postMessage({ wanted: true })
  await new Promise(done => setTimeout(done, 50)) // other tabs respond immediately
}

let dialog, submitted

// askForLogin shows a dialog above the page, so that text in the page's forms stays. It returns once there is a login,
// and fails if the user cancels.
export function askForLogin(why, signal) {
  submitted ??= new Promise((done, fail) => {
    const token = h("input", { type: "password", required: true, autocomplete: "off", placeholder: "Token", "aria-label": "Token" })
    dialog = h("dialog", { "aria-labelledby": "who", onclose: () => {
      dialog.remove()
      dialog = submitted = null
      login.token ? done() : fail(Object.assign(new Error("Authentication is required."), { status: 401, reason: "unauthenticated", canceled: true }))
    } }, h("h2", { id: "who" }, "Log in to kvd"),
    h("p", {}, login.token ? why : "This cluster requires authentication. Enter a token, or create one with 'kvctl token add USER'. It is stored only for this browser session."),
    h("form", { onsubmit: e => {
      e.preventDefault()
      login.token = token.value.trim()
      dialog.close()
      login.changed()
    } }, token, h("p", {}, h("button", { class: "main" }, "Log in"), " ", button("Cancel", () => { login.token && (login.token = ""); dialog.close() }, "quiet"))))
    document.body.append(dialog)
    dialog.showModal()
  })
  return signal ? Promise.race([submitted, new Promise((_, fail) => signal.addEventListener("abort", () => fail(signal.reason)))]) : submitted
}
