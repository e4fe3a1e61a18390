import type { Client, WorkOptions } from "kvd";

/** Makes an object match its spec. It must be idempotent, and stop when the signal aborts. */
type Apply = (name: string, spec: string, signal: AbortSignal) => Promise<void>;

export function setSpec(client: Client, name: string, spec: string): Promise<void> {
  return client.transact((tx) => {
    tx.put(`app/specs/${name}`, spec);
    tx.putJob("objects", name, spec);
  });
}

export function runReconciler(client: Client, apply: Apply, options: WorkOptions): Promise<void> {
  return client.work("objects", (job) => apply(job.name ?? "", job.text ?? "", job.signal), options);
}
