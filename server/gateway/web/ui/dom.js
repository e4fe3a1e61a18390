// These functions create elements. All text of users goes through h and s, which create text nodes. Nothing here parses
// HTML.

import { encodeName, escapedByte } from "./names.js"

// Invisible characters can make two names look alike, and bidi controls reorder the text around them. So h and s replace
// each with a label. Text that bypasses them must go through spelledOut or lines.
const invisible = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}\udc80-\udcff]+/u

// Such a character needs no label where it visibly changes its neighbors: within a standard emoji, and as a zero-width
// non-joiner between two Arabic letters that would otherwise be joined, which is common in Persian.
const joinsNext = "\u0626\u0628\u062a-\u062e\u0633-\u063f\u0641-\u0647\u0649\u064a\u0678-\u0687\u069a-\u06bf\u06c1\u06c2\u06cc\u06ce\u06d0\u06d1"
const joinsPrevious = "\u0622-\u063f\u0641-\u064a\u0671-\u0673\u0675-\u06d3\u06d5"
const needsLabel = new RegExp(String.raw`(?=\p{Emoji})\p{RGI_Emoji}|[${joinsNext}][\u064b-\u0652]*\u200c(?=[${joinsPrevious}])|(${invisible.source})`, "gv")

/**
 * splitAtInvisible returns the parts of a text. Those with an odd index need labels.
 * @type {(text: string) => string[]}
 */
function splitAtInvisible(text) {
  const parts = []
  let from = 0
  for (const { 1: run, index } of invisible.test(text) ? text.matchAll(needsLabel) : []) {
    if (!run) continue
    parts.push(text.slice(from, index), run)
    from = index + run.length
  }
  return [...parts, text.slice(from)]
}

const escapes = { " ": "space", "\n": "\\n", "\r": "\\r", "\t": "\\t" }
const codeOf = c => c.isWellFormed() ? "U+" + c.codePointAt(0).toString(16).toUpperCase().padStart(4, "0") : "0x" + escapedByte(c)
const labelsOf = run => [...run].map(c => `‹${escapes[c] ?? codeOf(c)}›`).join("")

// spelledOut is for places that take only plain text.
export const spelledOut = text => splitAtInvisible(text).map((part, i) => i % 2 ? labelsOf(part) : part).join("")

// labeled highlights the labels, which sets them apart from text that imitates one.
const withLabels = parts => parts.map((part, i) => i % 2 ? h("span", { class: "invisible" }, labelsOf(part)) : part).filter(Boolean)
const labeled = text => withLabels(splitAtInvisible(text))

// spaced labels the spaces around a name, which browsers do not render.
export const spaced = text => typeof text === "string" ? withLabels(text.split(/(^\p{Zs}+|(?<!\p{Zs})\p{Zs}+$)/u)) : text

// lines returns the nodes of preformatted text, which keeps its line breaks and tabs.
export const lines = text => text.split(/([\t\n]|\r\n)/).flatMap((part, i) => i % 2 ? new Text(part) : labeled(part))

const textAttributes = ["title", "aria-label", "download"]

const factory = space => (tag, props, ...children) => {
  const e = space ? document.createElementNS(space, tag) : document.createElement(tag)
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value == null || value === false) continue
    if (name.startsWith("on")) e[name] = value
    else if (textAttributes.includes(name)) e.setAttribute(name, spelledOut(String(value)))
    else e.setAttribute(name, value === true ? "" : value)
  }
  const shown = children.flat(Infinity).filter(c => c != null && c !== false)
  for (const child of shown.flatMap(c => c instanceof Node ? c : space ? spelledOut(String(c)) : labeled(String(c)))) e.append(child)
  return e
}
export const h = factory(null)
export const s = factory("http://www.w3.org/2000/svg")

const handlers = ["onclick", "onsubmit", "oninput", "onchange", "ontoggle"]
const changedByUser = ["open", "style"] // of expanded details, and of a resized text area

/** @type {(node: Node) => string} */
const kindOf = node => node.nodeName + " " + (node.dataset?.key ?? "")

/** @type {WeakMap<Node, unknown>} */
const sources = new WeakMap()

/**
 * drawnFrom marks an element as depending only on a string or number. While that stays the same, patch leaves the displayed
 * element alone, with whatever its handlers have changed.
 * @type {(source: string | number, element: HTMLElement) => HTMLElement}
 */
export function drawnFrom(source, element) {
  sources.set(element, source)
  return element
}

// patch replaces the children of an element, but updates a child in place if a new one has the same tag and data-key. So
// the focus, typed and selected text, opened details and scroll positions survive a refresh. Handlers must therefore reach
// elements through their event.
export function patch(parent, wanted) {
  const given = new Set(wanted)
  const unused = Map.groupBy([...parent.childNodes].filter(old => !given.has(old)), kindOf)
  const nodes = wanted.map(want => want.parentNode === parent ? want : update(unused.get(kindOf(want))?.shift(), want))

  // Moving an element takes its focus away, so the others make room first.
  const kept = new Set(nodes)
  for (const old of [...parent.childNodes]) if (!kept.has(old)) old.remove()
  nodes.forEach((node, i) => parent.childNodes[i] === node || parent.insertBefore(node, parent.childNodes[i] ?? null))
}

/**
 * update makes a displayed node equal to a new one, and returns the node to display.
 * @type {(old: Node | undefined, want: Node) => Node}
 */
function update(old, want) {
  if (!old) return want
  if (sources.has(old) || sources.has(want)) return sources.get(old) === sources.get(want) ? old : want
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== want.data) old.data = want.data
    return old
  }

  for (const { name } of [...old.attributes]) if (!want.hasAttribute(name) && !changedByUser.includes(name)) old.removeAttribute(name)
  for (const { name, value } of want.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value)
  for (const name of handlers) old[name] = want[name]
  patch(old, [...want.childNodes])
  return old
}

// Each state has a shape of its own, so that it can be recognized without its colour.
const shapes = {
  ok: () => s("circle", { cx: 8, cy: 8, r: 6 }),
  info: () => s("circle", { cx: 8, cy: 8, r: 5, fill: "none", stroke: "currentColor", "stroke-width": 2 }),
  warn: () => s("path", { d: "M8 1 15 8 8 15 1 8Z" }),
  bad: () => s("path", { d: "M8 1 15.5 14.5H.5Z" }),
}
export const state = (tone, text) => h("span", { class: "state " + tone },
  s("svg", { viewBox: "0 0 16 16", "aria-hidden": true, fill: "currentColor" }, shapes[tone]()), text)

export const card = (kind, title, note, ...body) => h("section", { class: "card " + kind, "data-key": kind + title },
  h("header", {}, h("h2", {}, title), note && h("span", { class: "soft" }, note)), ...body)

// name shows a name, which may be long.
export const name = text => h("b", { class: "name", title: text }, spaced(text))

// link points to an item on a page of the dashboard.
export const addressOf = (page, item) => `#/${page}/${encodeName(item)}`
export const link = (page, item, text = item) => h("a", { href: addressOf(page, item) }, spaced(text))

// fact is one metric in a row of totals. An unknown value (null or undefined) is shown as a dash, never as zero.
export const fact = (title, value, { note, tone } = {}) => h("div", { class: tone },
  h("dt", {}, title), h("dd", {}, value ?? "–"), note && h("dd", { class: "soft" }, note))
export const totals = (...facts) => h("dl", { class: "card facts", "data-key": "totals" }, facts)

export const loading = () => h("p", { class: "soft loading", role: "status" }, "Loading…")

// pending returns a placeholder for a result of cachedGet, or null once it has data.
export const pending = ({ data, error }) => data ? null : error ? hint("Failed to load: " + error.message) : loading()

// command shows a shell command. A click copies it. Over plain HTTP, browsers offer the clipboard on localhost only:
// there the click selects the command instead.
export const command = text => h("button", { class: "command", type: "button", title: "Copy to clipboard", onclick: async e => {
  const b = e.currentTarget
  try {
    await navigator.clipboard.writeText(text)
  } catch {
    getSelection().selectAllChildren(b)
    return
  }
  b.dataset.copied = "yes"
  setTimeout(() => delete b.dataset.copied, 1200)
} }, h("code", {}, text), s("svg", { viewBox: "0 0 16 16", "aria-hidden": true },
  s("path", { class: "copy", d: "M5.5 5.5h8v8h-8zM2.5 10.5v-8h8" }), s("path", { class: "copied", d: "M2.5 8.5l4 4 7-9" })))
export const commands = texts => texts.length > 0 && h("p", { class: "commands" }, texts.map(command))

// commandCard lists shell commands, keyed by their purpose.
export const commandCard = (kind, byPurpose) => card(kind, "Common commands", null, h("dl", { class: "tasks" },
  Object.entries(byPurpose).map(([purpose, text]) => h("div", {}, h("dt", { class: "soft" }, purpose), h("dd", {}, command(text))))))

// prose returns a text with the parts between backticks as code.
export const prose = text => text.split("`").map((part, i) => i % 2 ? h("code", {}, part) : part)

// advice is prose for a message of the cluster. It may contain names, so only its commands become code.
export const advice = text => text.split(/`(kvctl [^`]*)`/).map((part, i) => i % 2 ? h("code", {}, part) : part)

export const hint = text => h("p", { class: "soft" }, text)
export const button = (text, onclick, kind) => h("button", { type: "button", class: kind, onclick }, text)
