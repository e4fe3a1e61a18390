// The page with the lists of locks, queues and leases.

import { commandCard, totals } from "./dom.js"
import { leaseSection } from "./leases.js"
import { lockSection } from "./locks.js"
import { queueSection } from "./queues.js"

export async function draw(query, signal) {
  const sections = await Promise.all([lockSection(query, signal), queueSection(), leaseSection(signal)])
  return [
    totals(sections.map(section => section.facts)),
    sections.map(section => section.card),
    commandCard("all", {
      "Show holders and waiters": "kvctl lock show NAME",
      "Force-release a lock": "kvctl lock release NAME --force",
      "List dead letters": "kvctl queue dead list NAME",
      "Inspect a lease": "kvctl lease ttl ID",
    }),
  ]
}
