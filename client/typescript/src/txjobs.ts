// The named jobs of a transaction.

import { encodeTxn, invalid, toJobName, toName } from "./arguments.js";
import type { Cluster } from "./cluster.js";
import { checkSize, readJob, type StoredJob, toJobInfo } from "./reads.js";
import type { Scope } from "./scope.js";
import { SharedReads } from "./sharedreads.js";
import type { Compare, Delivered, JobInfo, JobState, TxnResult } from "./types.js";

export type JobName = { queue: string; name: string };
type JobChange = { index: number; kind: "push" | "put" | "cancel" | "cancelRunning" | "ack" };

export function toJob(queue: unknown, name: unknown): JobName {
  return { queue: toName("the queue", queue), name: toJobName(name) };
}

export function toJobs(jobs: unknown): JobName[] {
  const isPair = (job: unknown) => Array.isArray(job) && job.length === 2;
  if (!Array.isArray(jobs) || !jobs.every(isPair)) throw invalid("the list of jobs", jobs, "an array of [queue, name]");
  checkSize(jobs.length, "jobs");
  return jobs.map(([queue, name]) => toJob(queue, name));
}

/** Predicts the states that the buffered operations will find. An index is a position among these operations. */
export class TransactionJobs {
  readonly #read: (job: JobName) => Promise<StoredJob>;
  readonly #compares: Compare[];
  readonly #stored: SharedReads<StoredJob>;
  /** The fields of the comparisons, by queue and name. */
  readonly #compared = new Map<string, { has_next?: boolean }>();
  /** By queue and name. */
  readonly #changes = new Map<string, JobChange[]>();
  /** By queue and push ID. */
  readonly #acks = new Map<string, JobChange>();

  constructor(cluster: Cluster, scope: Scope, compares: Compare[], checkReads: (added: number) => void) {
    this.#read = ({ queue, name }) => readJob(cluster, queue, name, scope);
    this.#compares = compares;
    this.#stored = new SharedReads(async (ids) => {
      checkReads(ids.length);
      const jobs = ids.map((id) => JSON.parse(id)).map(([queue, name]): JobName => ({ queue, name }));
      const found = await readJobs(cluster, jobs, scope);
      for (const [index, { state }] of found.entries()) {
        const job: JobName & { state: JobState; has_next?: boolean } = { ...(jobs[index] as JobName), state };
        this.#compared.set(idOf(job.queue, job.name), job);
        compares.push({ job });
      }
      return found;
    });
  }

  note({ queue, name }: JobName, change: JobChange): void {
    const changes = this.#changes.get(idOf(queue, name)) ?? [];
    changes.push(change);
    this.#changes.set(idOf(queue, name), changes);
  }

  noteAck(index: number, queue: string, { push_id }: Delivered): void {
    if (push_id) this.#acks.set(idOf(queue, push_id), { index, kind: "ack" });
  }

  async jobBefore(index: number, job: JobName): Promise<JobInfo | undefined> {
    const stored = await this.#read(job);
    const info = toJobInfo(stored);
    this.#compares.push({ job: { ...job, state: stored.state, ...(info && { mod_revision: info.mod_revision }) } });
    if (this.#changesBefore(index, job, stored).length > 0) {
      throw new TypeError(
        `the transaction has an operation on the job ${JSON.stringify(job.name)}: call getJob before that`,
      );
    }
    return info;
  }

  #changesBefore(index: number, { queue, name }: JobName, stored: StoredJob): JobChange[] {
    const ack = this.#acks.get(idOf(queue, stored.push_id)) ?? [];
    const changes = (this.#changes.get(idOf(queue, name)) ?? []).concat(ack);
    return changes.filter((change) => change.index < index).sort((a, b) => a.index - b.index);
  }

  async stateBefore(index: number, { queue, name }: JobName): Promise<JobState> {
    const stored = await this.#stored.read(idOf(queue, name));
    const hadNext = Boolean(stored.has_next);
    let { state } = stored;
    let hasNext = hadNext;
    for (const { kind } of this.#changesBefore(index, { queue, name }, stored)) {
      if (kind === "ack") {
        // Only now does the result depend on the next job.
        if (state === "taken") Object.assign(this.#compared.get(idOf(queue, name)) ?? {}, { has_next: hadNext });
        state = hasNext ? "pending" : "none";
        hasNext = false;
      } else if (kind === "cancelRunning" || (kind === "cancel" && state === "pending")) {
        state = "none";
        hasNext = false;
      } else if (kind === "put" && state === "taken") {
        hasNext = true;
      } else if (kind !== "cancel" && state === "none") {
        state = "pending";
      }
    }
    return state;
  }
}

function idOf(queue: string, job: string | undefined): string {
  return JSON.stringify([queue, job]);
}

async function readJobs(cluster: Cluster, jobs: JobName[], scope: Scope): Promise<StoredJob[]> {
  const ops = jobs.map((job) => ({ job_state: job }));
  const call = { method: "POST", route: "/v1/txn", body: encodeTxn(ops, {}), isRepeatable: true };
  const { results } = await cluster.send<TxnResult>(call, scope);
  return results.map((result) => result.job_state as StoredJob);
}
