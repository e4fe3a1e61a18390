import threading
from collections.abc import Callable
from contextlib import closing

import kvd


def await_result(client: kvd.Client, task_id: str, task: str, wait: float) -> str | None:
    """Pushes a job unless it exists or has finished. Returns its result, or None if it has none after wait.

    It fails with "unavailable" if it could not even read the key in that time.
    """
    key = f"app/results/{task_id}"

    def push(tx: kvd.Transaction) -> None:
        if tx.get(key) is None:
            tx.push_job("tasks", task_id, task)

    client.transact(push)
    # The initial key covers a job that finishes before the watch starts.
    with closing(client.watch(key=key, initial=True, wait=wait)) as changes:
        return next((kv.text for kind, kv in changes if kind == "put"), None)


def run_tasks(client: kvd.Client, stop: threading.Event, compute: Callable[[str], str]) -> None:
    def store(tx: kvd.Transaction, job: kvd.Job, result: str) -> None:
        tx.put(f"app/results/{job.name}", result, ttl="1h")
        tx.ack("tasks", job)

    def handle(job: kvd.Job) -> None:
        result = compute(job.text)
        client.transact(lambda tx: store(tx, job, result))

    client.work("tasks", handle, stop=stop, visibility=10)
