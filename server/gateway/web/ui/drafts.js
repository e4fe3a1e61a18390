// Keeps the text that the user has typed into a form, whatever happens to the page around it. If a page no longer has the form, its
// fields move to a card of their own. If the form returns, it gets their text.

import { button, h, patch } from "./dom.js"

/** @typedef {HTMLInputElement | HTMLTextAreaElement} Field */

/**
 * withDraft marks a form whose text must not be lost. id identifies it within its page.
 * @type {(id: string, form: HTMLFormElement) => HTMLFormElement}
 */
export function withDraft(id, form) {
  form.dataset.draft = id
  return form
}

/** @type {(id: string, within?: ParentNode) => HTMLFormElement | null} */
export const draftForm = (id, within = document) => within.querySelector(`form[data-draft="${id}"]`)

/** @type {(form: HTMLFormElement) => Field[]} */
const fieldsIn = form => [...form.querySelectorAll("input, textarea")]

/** @type {WeakMap<Field, string>} the text that was last written from a field */
const saved = new WeakMap()

/** @type {() => HTMLFormElement[]} */
const unsavedForms = () => [...document.querySelectorAll("form[data-draft]")]
  .filter(form => fieldsIn(form).some(field => field.value !== field.defaultValue && field.value !== saved.get(field)))

/**
 * saving runs the write of a form. If it succeeds, the text that the form had at its start no longer needs to be kept.
 * @type {<T>(form: HTMLFormElement, write: () => Promise<T>) => Promise<T>}
 */
export async function saving(form, write) {
  const typed = fieldsIn(form).map(field => [field, field.value])
  const result = await write()
  for (const [field, text] of typed) saved.set(field, text)
  return result
}
addEventListener("input", e => saved.delete(e.target))

/** @type {Map<string, string>} by ID, why the page being drawn lacks a form */
const reasons = new Map()

/**
 * withheld stands in for a form that a page does not offer, and records why.
 * @type {(id: string, reason: string) => null}
 */
export function withheld(id, reason) {
  reasons.set(id, reason)
  return null
}

/** @type {(form: HTMLFormElement) => HTMLElement} */
function unsavedCard(form) {
  const id = form.dataset.draft
  const card = form.closest(".unsaved") ?? h("section", { class: "card unsaved", "data-key": "unsaved " + id },
    h("header", {}, h("h2", {}, "Unsaved text")), h("p", { role: "status" }), form, button("Discard my text", () => card.remove()))
  patch(card.querySelector("[role=status]"), [new Text(`${reasons.get(id) ?? "This page cannot save it now."} Your text stays here until you leave the page.`)])
  form.onsubmit = e => e.preventDefault()
  return card
}

/**
 * patchKeepingDrafts is patch for a whole page.
 * @type {(page: HTMLElement, wanted: HTMLElement[]) => void}
 */
export function patchKeepingDrafts(page, wanted) {
  const drafts = unsavedForms(), focused = document.activeElement, { selectionStart, selectionEnd } = focused
  const orphans = drafts.filter(form => !wanted.some(element => draftForm(form.dataset.draft, element)))
  patch(page, [...orphans.map(unsavedCard), ...wanted])
  reasons.clear()

  for (const draft of drafts) {
    const form = draftForm(draft.dataset.draft, page)
    if (form !== draft) form.closest("details")?.setAttribute("open", "")
    for (const field of fieldsIn(draft)) {
      const shown = form.elements[field.name]
      if (shown && shown !== field) shown.value = field.value

      // Without the focus, the next keystrokes would be shortcuts that leave the page.
      if (field !== focused || shown === document.activeElement) continue
      shown?.focus()
      shown?.setSelectionRange(selectionStart, selectionEnd)
    }
  }
}

addEventListener("beforeunload", e => { if (unsavedForms().length > 0) e.preventDefault() })
