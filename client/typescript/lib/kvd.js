// Code generated from kvd's client/typescript/src by "npm run generate". DO NOT EDIT.

export { Client, KvdError, bytes, hasReason } from "./kvd.cjs";
