import { call, Failure, get } from "./api.js"
import { dataTotals } from "./cluster.js"
import { directory } from "./directory.js"
import { addressOf, button, card, fact, h, hint, lines, link, patch, spelledOut, totals } from "./dom.js"
import { isMetadata, isZnode, keyspaceOf, keyspacesCard, namesakesCard, plainName, znodeData } from "./keyspaces.js"
import { mayOpen, viewer } from "./permissions.js"
import { ago, dateTime, span, timeOf, whole } from "./units.js"
import { difference, formatted, maxShown, valueView } from "./values.js"

export const holdsElements = true
export const titleOf = name => plainName(name).slice(-60) || "Keys"

export async function draw(name, signal) {
  if (name === "") return Promise.all([keyspaceTotals(), keyspacesCard(signal), directory(name, signal), newKey(name)])
  const cards = await key(name, signal).catch(err => {
    // The viewer may be allowed to read keys below a name, but not the name itself.
    if (err.reason !== "not_found" && err.reason !== "denied") throw err
    return []
  })
  // A directory name can also be a key: some applications write "a/" as a marker.
  if (name.endsWith("/") || plainName(name) === "") return [path(name), ...cards, await directory(name, signal), newKey(name)]
  if (cards.length > 0) return [path(name), ...cards]
  return Promise.all([path(name), !keyspaceOf(name) && namesakesCard(name, signal), directory(name, signal, "Key not found. Showing keys with this prefix."), newKey(name)])
}

// keyspaceTotals loads in the background, because an unreachable node delays the cluster status.
async function keyspaceTotals() {
  if (!mayOpen(await viewer(), "shards")) return null
  const notes = { keys: "including hidden internal keys", size: "including history" }
  const facts = cluster => [...dataTotals(cluster?.shards ?? [], notes), fact("Revision", cluster?.revision)]
  const box = totals(facts(null))
  get("cluster").catch(() => null).then(cluster => patch(box, facts(cluster)))
  return box
}

// path links to the parent directories of a key.
function path(name) {
  const { root = "", title } = keyspaceOf(name) ?? {}
  const parts = [root, ...name.slice(root.length).split(/(?<=\/)/)].filter(Boolean)
  const labels = root ? parts.with(0, title) : parts
  return h("nav", { class: "path", "aria-label": "Breadcrumb" }, link("keys", "", "All keys"),
    labels.map((part, i) => [" › ", i + 1 < parts.length ? link("keys", parts.slice(0, i + 1).join(""), part) : h("b", {}, part)]))
}

async function key(name, signal) {
  const kv = decoded(name, await get("keys", { key: name }, signal))
  const { versions, more } = await get("history", { key: name, limit: 50 }, signal)
  return [
    card("major", "Value", `modified ${ago(kv.mod_revision)}, version ${whole(kv.version)}, revision ${kv.mod_revision}`,
      expiry(kv), valueView(kv.data, plainName(name)), editor(name, kv)),
    card("minor", "History", more ? `newest ${versions.length}; kvctl history lists all` : "newest first", h("ol", { class: "versions" }, versions.map((v, i) => version(decoded(name, v), kv, i === 0)))),
  ]
}

function expiry(kv) {
  if (kv.ttl_ms) return h("p", { class: "soft" }, `Expires in ${span(kv.left_ms)} (TTL ${span(kv.ttl_ms)}).`)
  return kv.lease && h("p", { class: "soft" }, "Attached to lease ", h("code", {}, link("lease", kv.lease)), ". The key is deleted when the lease expires or is revoked.")
}

// version shows an earlier version of a key, and its difference from the current one.
function version(v, now, newest) {
  const at = timeOf(v.mod_revision)
  const when = h("span", { class: "soft" }, `${dateTime(at)}, revision ${v.mod_revision}`)
  if (v.type === "delete") return h("li", {}, h("i", {}, v.expired ? "expired" : "deleted"), " ", when)
  if (v.text == null) return h("li", {}, h("i", {}, "binary value"), " ", when)
  const begin = v.text.slice(0, 200).replace(/[ \t\r\n]+/g, " ")
  const body = h("pre", {})
  return h("li", {}, h("details", { ontoggle: () => body.replaceChildren(h("span", {}, newest || now.text == null ? lines(formatted(v.text)) : difference(v.text, now.text))) },
    h("summary", {}, h("code", {}, begin.length > 80 ? begin.slice(0, 80) + "…" : begin || "(empty)"), " ", when), body))
}

// decoded adds the value's bytes to a version of a key. For a znode, the bytes and the text cover only the znode's data.
function decoded(name, kv) {
  const stored = Uint8Array.from(atob(kv.value ?? ""), c => c.charCodeAt(0))
  if (!isZnode(name) || isMetadata(name)) return { ...kv, data: stored }
  const data = znodeData(stored)
  try {
    return { ...kv, data, text: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data) }
  } catch {
    return { ...kv, data, text: null }
  }
}

// submitting returns the handler of a form that changes a key. It shows why a change was rejected.
const submitting = (message, conflict, change) => async e => {
  e.preventDefault()
  try {
    if (await change() !== false) dispatchEvent(new Event("hashchange"))
  } catch (err) {
    if (!(err instanceof Failure) && !err.canceled) throw err
    message.textContent = err.reason === "condition_failed" ? conflict : spelledOut(err.message)
  }
}

// lineEnding returns the line ending of a text; null if it has several kinds.
function lineEnding(text) {
  const [ending = "\n", ...others] = new Set(text.match(/\r\n|\r|\n/g))
  return others.length > 0 ? null : ending
}

// editor changes or deletes a key, unless it was written after the page was loaded.
function editor(name, kv) {
  if (isZnode(name)) return hint("Use a ZooKeeper client to change this znode, so that its versions and ACL stay intact.")
  // Browsers turn each line ending in a text area into LF, so the editor restores the value's original line ending.
  const ending = kv.text != null && lineEnding(kv.text)
  // A text area cannot label bidi controls, and would show the value in another order than it is stored.
  const reorders = /\p{Bidi_Control}/u.test(kv.text)
  const editable = ending && !reorders && kv.text.length <= maxShown
  const text = editable && h("textarea", { "aria-label": "New value", rows: Math.min(20, kv.text.split(ending).length + 1), spellcheck: "false" })
  if (text) text.value = kv.text
  const message = h("p", { role: "alert" })
  const headers = { "If-Match": `"${kv.mod_revision}"` }
  const act = change => submitting(message, "Another client modified this key after you opened it. Copy your changes, then reload the page to see the current value.", change)
  return [
    ending === null && hint("This value has mixed line endings, which the browser cannot preserve. Edit it with 'kvctl put'."),
    reorders && hint("This value has characters that change the direction of text. Edit it with 'kvctl put'."),
    h("details", {}, h("summary", {}, editable ? "Edit or delete" : "Delete"),
      h("form", { onsubmit: act(() => call("PUT", "keys", { params: { key: name, lease: kv.lease }, headers, body: text.value.replaceAll("\n", ending) })) }, text,
        h("p", {}, editable && h("button", { class: "main" }, "Save"), " ",
          button("Delete", act(async () => confirm(`Delete ${spelledOut(plainName(name))}?`) && call("DELETE", "keys", { params: { key: name }, headers })), "danger")), message)),
  ]
}

function newKey(prefix) {
  if (isZnode(prefix)) return null
  // An input cannot label invisible characters, so a prefix with any stands above it.
  const fixed = spelledOut(prefix) === prefix ? "" : plainName(prefix)
  const name = h("input", { "aria-label": "Key", placeholder: "Key", value: fixed ? "" : plainName(prefix), required: !fixed, spellcheck: "false", autocapitalize: "off" })
  const text = h("textarea", { "aria-label": "Value", placeholder: "Value", rows: 3, spellcheck: "false" })
  const message = h("p", { role: "alert" })
  return card("minor new-key", "New key", null, h("form", {
    onsubmit: submitting(message, "This key already exists.", async () => {
      const key = (keyspaceOf(prefix)?.prefix ?? "") + fixed + name.value
      await call("PUT", "keys", { params: { key }, headers: { "If-None-Match": "*" }, body: text.value })
      location.hash = addressOf("keys", key)
      return false // the new address shows the key
    }),
  }, fixed && h("code", { class: "name" }, fixed), name, text, h("p", {}, h("button", { class: "main" }, "Create")), message))
}
