import json
import threading
from collections.abc import Callable

import kvd


def batch_prefix(batch: str) -> str:
    return "app/batches/{" + batch + "}/"


def start_batch(client: kvd.Client, batch: str, items: list[str]) -> None:
    """Pushes a part for each item. There must be at least one, and no duplicates. A batch starts only once."""

    def start(tx: kvd.Transaction) -> None:
        if tx.get(batch_prefix(batch) + "left") is None:
            tx.put(batch_prefix(batch) + "left", str(len(items)))
            for item in items:
                tx.push("parts", json.dumps({"batch": batch, "item": item}))

    client.transact(start)


def run_parts(client: kvd.Client, stop: threading.Event, process: Callable[[str], str]) -> None:
    """Stores what process returns for each item."""

    def handle(job: kvd.Job) -> None:
        result = process(json.loads(job.text)["item"])
        client.transact(lambda tx: finish(tx, job, result))

    client.work("parts", handle, stop=stop, visibility=10, max_attempts=5)


def run_dead_parts(client: kvd.Client, stop: threading.Event) -> None:
    """Stores the error of each part that has failed for good."""

    def handle(job: kvd.Job) -> None:
        client.transact(lambda tx: finish(tx, job, "failed: " + (job.reason or "its worker was lost")))

    client.work("parts", handle, stop=stop, visibility=10, dead=True)


def finish(tx: kvd.Transaction, job: kvd.Job, result: str) -> None:
    part = json.loads(job.text)
    prefix = batch_prefix(part["batch"])
    left = tx.get(prefix + "left")
    if left is None:
        raise LookupError(f"batch {part['batch']} does not exist")
    if left.text == "1":
        tx.push("merges", part["batch"])
    tx.put(prefix + "left", str(int(left.text) - 1))
    tx.put(prefix + "results/" + part["item"], result)
    tx.ack("parts", job)
