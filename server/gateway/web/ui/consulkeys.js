// A Consul key has further records for its flags and its lock, which server/gateway/consul/layout.go describes. If they outlived
// the key, a new key with its name would inherit them.

import { call } from "./api.js"
import { isMetadata, keyspaceOf } from "./keyspaces.js"
import { encodeName } from "./names.js"
import { mayAll } from "./permissions.js"

const flags = "\0m", holder = "\0h", lockDelay = "\0l"

/**
 * hasConsulRecords reports whether a key can have such records, and the viewer may delete them.
 * @type {(name: string) => boolean}
 */
export const hasConsulRecords = name => keyspaceOf(name)?.api === "consul" && !isMetadata(name) && mayAll("read", name) && mayAll("write", name)

/** @type {(name: string) => { key_base64: string }} */
const keyField = name => ({ key_base64: btoa(encodeName(name).replace(/%(..)/g, (_, hex) => String.fromCharCode(Number.parseInt(hex, 16)))) })

/** @type {(revisions: Record<string, number>, names: string[]) => Promise<boolean>} */
const deleteIf = async (revisions, names) => (await call("POST", "txn", { body: JSON.stringify(Object.fromEntries([
  ["if", Object.entries(revisions).map(([name, revision]) => ({ ...keyField(name), op: "=", mod_revision: revision }))],
  ["then", names.map(name => ({ delete: keyField(name) }))],
])) })).succeeded

/**
 * deleteConsulKey deletes a key with its records, and reports whether it had a revision. With 0, it deletes the records that a
 * missing key has left behind. As in the Consul API, the lock delay of a lost lock stays in effect.
 * @type {(name: string, revision: number) => Promise<boolean>}
 */
export async function deleteConsulKey(name, revision) {
  const records = [name, name + flags, name + holder]
  return await deleteIf({ [name]: revision, [name + holder]: 0 }, records) || deleteIf({ [name]: revision }, [...records, name + lockDelay])
}
