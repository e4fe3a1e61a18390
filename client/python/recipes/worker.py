import threading
from collections.abc import Callable

import kvd


def run_worker(client: kvd.Client, stop: threading.Event, process: Callable[[str], None]) -> None:
    """process may run more than once for a job, but each job is counted exactly once."""

    def record(tx: kvd.Transaction, job: kvd.Job) -> None:
        key = f"app/done/{job.text}"
        done = tx.get(key)
        tx.put(key, str(int(done.text) + 1 if done else 1))
        tx.ack("jobs", job)

    def handle(job: kvd.Job) -> None:
        process(job.text)
        client.transact(lambda tx: record(tx, job))

    client.work("jobs", handle, stop=stop, visibility=10, max_attempts=5)
