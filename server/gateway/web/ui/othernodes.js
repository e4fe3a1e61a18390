// Links to the dashboards of other nodes, for a page that fails.

import { get } from "./api.js"
import { h } from "./dom.js"
import { may } from "./permissions.js"

const maxLinks = 5
const checkEvery = 5000 // ms

/** @type {{ id: string, http_addr: string, alive: boolean, problem?: string }[]} */
let nodes = []
let checkedAt = 0

/** @type {(node: (typeof nodes)[0]) => boolean} */
const isThisNode = node => node.http_addr?.replace(/^localhost:/, "127.0.0.1:") === location.host.replace(/^localhost:/, "127.0.0.1:")

// Behind a proxy or a tunnel, the browser probably cannot reach the addresses that the nodes advertise.
const isDirect = () => nodes.some(isThisNode)

/**
 * noteNodes records the states of the nodes, because this node may be gone by the time they are needed.
 * @type {(latest: typeof nodes) => void}
 */
export function noteNodes(latest) {
  nodes = latest
  checkedAt = Date.now()
}

async function trackNodes() {
  const isNeeded = nodes.length === 0 || isDirect()
  if (isNeeded && !document.hidden && may("view") && Date.now() - checkedAt >= checkEvery) {
    noteNodes(await get("cluster").then(cluster => cluster.nodes, () => nodes))
  }
  setTimeout(trackNodes, 1000)
}
setTimeout(trackNodes, 1000)

/**
 * linksToOtherNodes links to this page on the nodes that were last ready. Another node helps only if the fault is this one's, so there are
 * no links for an error that this node has reported about the cluster. A removed node is not in the list, so isDirect cannot tell.
 * @type {(error?: { reason?: string, nodes?: { id: string, http_addr: string }[] }) => HTMLElement}
 */
export function linksToOtherNodes(error) {
  const mayHelp = error?.reason === "not_member" || (isDirect() && (!error || error.reason === "unreachable"))
  const links = (error?.nodes ?? nodes.filter(n => n.alive && !n.problem)).filter(n => mayHelp && n.http_addr && !isThisNode(n)).slice(0, maxLinks)
    .map(n => [" ", h("a", { href: `${location.protocol}//${n.http_addr}/ui/${location.hash}` }, n.id)])
  return h("span", {}, links.length > 0 && [" Try another node:", links])
}
