// The findings on the overview, with links to what they concern.

import { advice, commands, h, link, prose, state } from "./dom.js"
import { queueLink } from "./messages.js"
import { nameFromBase64 } from "./names.js"
import { may } from "./permissions.js"

/**
 * @typedef {{ line: number, kind: string, name: string, name_base64?: string }} Subject
 * @typedef {{ alert: string, critical: boolean, about: string[], objects?: Subject[], text: string[], commands: string[], runbook?: string }} Finding
 */

// By kind: the page of one object, and the page and title of their list.
const places = {
  node: ["nodes", "nodes", "Nodes"],
  shard: ["shards", "shards", "Shards"],
  queue: ["queue", "queues", "Queues"],
  backup: ["backups", "backups", "Backups"],
  standby: ["backups", "backups", "Backups"],
  user: ["access", "access", "Users"],
}

// By alert: the state of the messages that cause it, if a queue's page would not open on these.
const messageStates = { KvdJobHung: "taken", KvdDeadLetters: "dead" }

/** @type {(object: Subject) => boolean} The Shards page does not list the meta shard. */
const hasPage = ({ kind, name }) => kind in places && (kind !== "user" || may("admin")) && (kind !== "shard" || /^([1-9]|$)/.test(name))

/** @type {(text: string, word: string, from: number) => number} */
function indexOfWord(text, word, from) {
  for (let at = text.indexOf(word, from); at >= 0; at = text.indexOf(word, at + 1)) {
    if (/^ ?$/.test(text.charAt(at - 1)) && /^[ ,:)']?$/.test(text.charAt(at + word.length))) return at
  }
  return -1
}

/**
 * linked returns a line in which the names of its objects are links. The links to objects that it does not name follow it.
 * @type {(text: string, objects: Subject[], alert: string) => unknown[]}
 */
function linked(text, objects, alert) {
  const parts = [], unnamed = []
  let done = 0
  for (const { kind, name, name_base64: exact } of objects.filter(hasPage)) {
    const [page, listPage, listTitle] = places[kind]
    const target = exact ? nameFromBase64(exact) : name
    const anchor = kind === "queue" ? queueLink(target, messageStates[alert], name) : link(page, target, name)
    // The same number may occur earlier, as in "the limit of 2 leases in shard 2".
    const labeled = indexOfWord(text, `${kind} ${name}`, done)
    const at = !name ? -1 : labeled >= 0 ? labeled + kind.length + 1 : indexOfWord(text, name, done)
    if (at < 0) {
      unnamed.push(" · ", name ? anchor : link(listPage, "", listTitle))
      continue
    }
    parts.push(advice(text.slice(done, at)), anchor)
    done = at + name.length
  }
  return [...parts, advice(text.slice(done)), ...unnamed]
}

const maxSummary = 100 // characters

/**
 * findingView shows an alert and what it affects. Expanding it reveals the runbook entry and anything that did not fit.
 * @type {(finding: Finding) => HTMLElement}
 */
export function findingView(f) {
  const lines = f.about.map((text, i) => linked(text, (f.objects ?? []).filter(object => object.line === i), f.alert))
  const shown = f.about.join("; ").length <= maxSummary ? lines.length : 1, others = lines.slice(shown)
  return h("details", { "data-key": f.alert },
    h("summary", {}, state(f.critical ? "bad" : "warn", h("b", {}, f.alert)), " ",
      lines.slice(0, shown).map((line, i) => [i > 0 && "; ", line]), others.length > 0 && ` and ${others.length} more`),
    h("div", { class: "manual" }, others.map(line => h("p", {}, line)), f.text.map(text => h("p", {}, prose(text))), commands(f.commands),
      f.runbook && h("p", {}, h("a", { href: f.runbook, target: "_blank" }, "Runbook"))))
}
