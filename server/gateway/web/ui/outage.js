// Finds out why a request is late or has timed out. Without a quorum, requests wait although this node is healthy.

import { attempt } from "./api.js"
import { outageOf } from "./cluster.js"
import { may } from "./permissions.js"

// In ms. The node times out first, so only a node that is itself slow fails to respond.
const nodeTimeout = 3000, browserTimeout = 4000

/** @typedef {{ isNodeSlow?: boolean, outage?: string }} Diagnosis */

/** @type {Promise<Diagnosis> | null} */
let running = null

/** @type {() => Promise<Diagnosis>} */
async function diagnose() {
  const seesShards = may("view")
  try {
    const response = await attempt("GET", seesShards ? "cluster" : "whoami", { params: { timeout: nodeTimeout + "ms" }, timeout: browserTimeout })
    return { outage: seesShards ? outageOf(response.shards) : undefined }
  } catch (err) {
    return { isNodeSlow: err.reason === "unreachable" }
  }
}

/** @type {typeof diagnose} concurrent requests share one */
const diagnosis = () => running ??= diagnose().finally(() => { running = null })

/** @type {() => Promise<string>} */
export async function causeOfDelay() {
  const { isNodeSlow, outage } = await diagnosis()
  return outage ?? (isNodeSlow ? "This node is responding slowly." : "The cluster has not responded yet.")
}

/**
 * causeOfTimeout explains the node's error for a request that the cluster has not served. The step that failed first does not matter to the user.
 * @type {(message: string) => Promise<string>}
 */
export const causeOfTimeout = async message =>
  (await diagnosis()).outage ?? `The cluster did not respond (${message.replace(/^record idempotency key: /, "")}).`
