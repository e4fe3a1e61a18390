// Code generated from kvd's client/typescript/src by "npm run generate". DO NOT EDIT.

export { Client, GiveUp, KvdError, Snooze, bytes, hasReason, unfenced } from "./kvd.cjs";
