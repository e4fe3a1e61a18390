// The forms that create, change and delete a key. Each write is conditional on the version that the user has seen.

import { actionButton, actionForm, quoted } from "./actions.js"
import { call, Failure, get } from "./api.js"
import { deleteConsulKey, hasConsulRecords } from "./consulkeys.js"
import { addressOf, button, card, h, hint, spelledOut } from "./dom.js"
import { draftForm, saving, withDraft, withheld } from "./drafts.js"
import { lastDeletion, showNewestVersions } from "./history.js"
import { isZnode, keyspaceOf, plainName } from "./keyspaces.js"
import { isReadOnly, may, mayCreateSome } from "./permissions.js"
import { refresh } from "./refresh.js"
import { maxShown } from "./values.js"

/**
 * @typedef {import("./history.js").Version} Version
 * @typedef {{ text: string, ttl: string }} Fields the contents of a form. Browsers turn each line ending into LF
 * @typedef {Fields & { revision: number, ending: string, lease?: string, unconfirmed?: Fields }} Base
 */

/**
 * base is the version that the editor started from. It follows the key until the user types. unconfirmed is a save whose
 * outcome is unknown.
 * @type {Base | null}
 */
let base = null

const editorDraft = "editor"
export const newKeyDraft = "new key"

/** @type {(id: string) => null} */
const notPermitted = id => withheld(id, isReadOnly() ? "The cluster is read-only." : "You no longer have permission to write this key.")

/** @type {(name: string) => string} */
const describe = name => "key " + quoted(plainName(name))

/** @type {(message: string) => Failure} */
const rejection = message => new Failure(0, { reason: "invalid", message })

/** @type {(revision?: number) => Record<string, string>} without a revision, the key must not exist */
const condition = revision => revision ? { "If-Match": `"${revision}"` } : { "If-None-Match": "*" }

// lineEnding returns the line ending of a text; null if it has several kinds.
function lineEnding(text) {
  const [ending = "\n", ...others] = new Set(text.match(/\r\n|\r|\n/g))
  return others.length > 0 ? null : ending
}

/**
 * exactDuration formats a TTL as the API reads it, such as 3h30m.
 * @type {(ms?: number) => string}
 */
const exactDuration = (ms = 0) => [[Math.floor(ms / 3600_000), "h"], [Math.floor(ms / 60_000) % 60, "m"], [ms % 60_000 / 1000, "s"]]
  .filter(([n]) => n > 0).flat().join("")

/** @type {(kv: Version) => Base} */
const baseOf = kv => ({
  text: kv.text?.replace(/\r\n?/g, "\n"), ttl: exactDuration(kv.ttl_ms), revision: kv.mod_revision, ending: lineEnding(kv.text ?? ""),
  lease: kv.ttl_ms ? "" : kv.lease, // a TTL is a lease of its own
})

/** @type {(form: HTMLFormElement) => Fields} */
const fieldsOf = ({ elements }) => ({ text: elements.value.value, ttl: elements.ttl?.value.trim() ?? "" })

/**
 * isStored reports whether a version is the result of saving some fields. A TTL has many spellings, so only its presence counts.
 * @type {(fields: Fields | undefined, stored: Base) => boolean}
 */
const isStored = (fields, stored) => fields != null && fields.text === stored.text && Boolean(fields.ttl) === Boolean(stored.ttl)

/** @type {() => HTMLFormElement | null} */
const editorForm = () => draftForm(editorDraft)

/**
 * hasDraft reports whether the editor has unsaved changes.
 * @type {() => boolean}
 */
export function hasDraft() {
  const fields = editorForm() && fieldsOf(editorForm())
  return fields != null && (fields.text !== base.text || fields.ttl !== base.ttl)
}

/** @type {(name: string) => Promise<Version | null>} */
const currentVersion = name => get("keys", { key: name }).catch(err => err.reason === "not_found" ? null : Promise.reject(err))

/** @type {(key: string, body: string, expiry: object, revision?: number) => Promise<{ revision: number }>} */
async function put(key, body, expiry, revision) {
  try {
    if (!revision && hasConsulRecords(key)) await deleteConsulKey(key, 0)
    const result = await call("PUT", "keys", { params: { key, ...expiry }, headers: condition(revision), body })
    showNewestVersions()
    return result
  } catch (err) {
    throw Object.assign(err, { message: err.message.replace(/^ttl /, "The TTL ") })
  }
}

/**
 * remove deletes a key, and reports whether it had a revision.
 * @type {(key: string, revision: number) => Promise<boolean>}
 */
const remove = (key, revision) => hasConsulRecords(key) ? deleteConsulKey(key, revision)
  : call("DELETE", "keys", { params: { key }, headers: condition(revision) }).then(() => true, err => err.reason !== "condition_failed" && Promise.reject(err))

/**
 * save writes a form, provided that the key has a revision. It returns a message if there was nothing left to write.
 * @type {(name: string, fields: Fields, revision?: number) => Promise<string | undefined>}
 */
async function save(name, fields, revision) {
  const from = base
  const recreated = from.ttl ? { ttl: from.ttl } : { lease: from.lease }
  const unchanged = revision ? { keep_ttl: true } : recreated
  const expiry = fields.ttl === from.ttl ? unchanged : { ttl: fields.ttl }
  try {
    const saved = await put(name, fields.text.replaceAll("\n", from.ending), expiry, revision)
    Object.assign(from, fields, { revision: saved.revision, unconfirmed: undefined })
    return
  } catch (err) {
    if (err.isOutcomeUnknown) from.unconfirmed = fields
    if (err.reason !== "condition_failed") throw err
  }

  const kv = await currentVersion(name)
  if (!kv) throw rejection((await lastDeletion(name))?.expired ? "It has expired." : "It was deleted.")
  const stored = baseOf(kv)
  if (isStored(fields, stored) && (fields.ttl === stored.ttl || fields.ttl === from.unconfirmed?.ttl)) {
    Object.assign(from, stored, fields)
    return `Key ${quoted(plainName(name))} already has this value.`
  }
  if (!isStored(from.unconfirmed, stored)) throw rejection("It was changed after you began to edit it. Your text is still in the form.")
  Object.assign(from, stored, { unconfirmed: undefined })
  return save(name, fields, stored.revision)
}

/** @type {(name: string, kv: Version) => HTMLElement | null} */
const deleteButton = (name, kv) => actionButton({
  label: "Delete", object: describe(name), done: "deleted", allowed: may("write", name), confirm: true, kind: "danger",
  async run(form) {
    const isDeleted = await remove(name, kv.mod_revision)
    if (!isDeleted && await currentVersion(name)) throw rejection("It was changed in the meantime. Check its new value first.")
    form?.reset()
    showNewestVersions()
    return isDeleted ? null : `Key ${quoted(plainName(name))} no longer exists.`
  },
})

/** @type {(value: string) => HTMLElement} */
const ttlField = value => h("label", { class: "field" }, "TTL",
  h("input", { name: "ttl", value, placeholder: "None, or such as 90s or 12h", autocomplete: "off", spellcheck: "false", autocapitalize: "off" }))

/**
 * whyNotEditable returns the reason that a text area cannot represent a value, if there is one.
 * @type {(text: string | null) => string | null}
 */
function whyNotEditable(text) {
  if (text == null) return "This value is binary."
  if (text.length > maxShown) return "This value is too long for the browser's editor."
  if (!lineEnding(text)) return "This value has mixed line endings, which the browser cannot preserve."
  // A text area cannot label bidi controls, and would show the value in another order than it is stored.
  return /\p{Bidi_Control}/u.test(text) ? "This value has characters that change the direction of text." : null
}

/**
 * conflictNotice offers the ways out for a draft whose key has changed.
 * @type {(name: string, kv: Version | null) => HTMLElement}
 */
const conflictNotice = (name, kv) => h("p", { class: "actions", "data-key": "conflict", role: "status" },
  h("span", {}, kv ? "The key was changed after you began to edit it." : "Your text has not been saved."),
  actionButton({
    label: "Save anyway", verb: kv ? "overwrite" : "recreate", object: describe(name), done: "saved", allowed: true, confirm: true,
    explain: { lease_not_found: "Its lease has expired or was revoked." },
    run: form => saving(form, () => save(name, fieldsOf(form), kv?.mod_revision)),
  }),
  button("Discard my changes", e => {
    e.currentTarget.form.reset()
    refresh()
  }))

/**
 * editor changes or deletes a key. Its result must be displayed immediately, because it depends on what the user has typed.
 * @type {(name: string, kv: Version | null) => HTMLElement | null}
 */
export function editor(name, kv) {
  if (!may("write", name)) return notPermitted(editorDraft)
  if (isZnode(name)) return hint("Use a ZooKeeper client to change this znode, so that its versions and ACL stay intact.")

  if (kv && base && kv.mod_revision !== base.revision && isStored(base.unconfirmed, baseOf(kv))) base = { ...baseOf(kv), ttl: base.unconfirmed.ttl }
  if (!hasDraft()) {
    if (!kv) return null
    const obstacle = whyNotEditable(kv.text)
    if (obstacle) return h("p", { class: "actions editor" }, deleteButton(name, kv), h("span", { class: "soft" }, obstacle, " Edit it with 'kvctl put'."))
    if (!editorForm() || base.revision !== kv.mod_revision || !isStored(base, baseOf(kv))) {
      base = baseOf(kv)
      editorForm()?.reset() // fields that have been typed in would keep their old text
    }
  }

  const action = () => ({
    label: "Save", object: describe(name), done: "saved", allowed: true, kind: "main",
    run: form => saving(form, () => save(name, fieldsOf(form), base.revision)),
  })
  const rows = Math.min(20, base.text.split("\n").length + 1)
  return h("details", { class: "editor" }, h("summary", {}, "Edit or delete"), withDraft(editorDraft, actionForm(action, [
    h("textarea", { name: "value", "aria-label": "New value", rows, spellcheck: "false" }, new Text(base.text)),
    !base.lease && ttlField(base.ttl),
  ], kv && deleteButton(name, kv), kv?.mod_revision !== base.revision && conflictNotice(name, kv))))
}

/** @type {(key: string, fields: Fields) => Promise<string | null>} */
async function create(key, { text, ttl }) {
  const origin = location.hash
  const message = await put(key, text, { ttl }).then(() => null, async err => {
    if (err.reason !== "condition_failed") throw err
    // An earlier attempt may have created it.
    const kv = may("read", key) && await currentVersion(key)
    if (!kv || !isStored({ text, ttl }, baseOf(kv))) throw rejection("It already exists.")
    return `Key ${quoted(plainName(key))} already exists with this value.`
  })
  if (may("read", key) && location.hash === origin) location.hash = addressOf("keys", key)
  return message
}

/**
 * newKey returns a card that creates a key. Its name is preset to the page's directory or missing key.
 * @type {(prefix: string) => HTMLElement | null}
 */
export function newKey(prefix) {
  if (isZnode(prefix)) return null
  if (!mayCreateSome(prefix)) return notPermitted(newKeyDraft)
  // An input cannot label invisible characters, so a prefix with any stands above it.
  const fixed = spelledOut(prefix) === prefix ? "" : plainName(prefix)
  const action = form => {
    const key = (keyspaceOf(prefix)?.prefix ?? "") + fixed + (form?.elements.key.value ?? "")
    const lacksName = key === prefix && prefix.endsWith("/")
    return {
      label: "Create", object: describe(key), done: "created", allowed: true, kind: "main",
      run: () => lacksName ? Promise.reject(rejection("That is this directory: add a name after the slash.")) : saving(form, () => create(key, fieldsOf(form))),
    }
  }
  return card("minor new-key", "New key", null, withDraft(newKeyDraft, actionForm(action, [
    fixed ? h("code", { class: "name" }, fixed) : null,
    h("input", { name: "key", "aria-label": "Key", placeholder: "Key", value: fixed ? "" : plainName(prefix), required: !fixed, spellcheck: "false", autocapitalize: "off" }),
    h("textarea", { name: "value", "aria-label": "Value", placeholder: "Value", rows: 3, spellcheck: "false" }),
    ttlField(""),
  ])))
}
