import threading
from collections.abc import Callable

import kvd


def set_spec(client: kvd.Client, name: str, spec: str) -> None:
    def change(tx: kvd.Transaction) -> None:
        tx.put(f"app/specs/{name}", spec)
        tx.put_job("objects", name, spec)

    client.transact(change)


def run_reconciler(client: kvd.Client, stop: threading.Event, apply: Callable[[str, str], None]) -> None:
    """Calls apply with the name and the spec of an object. It must be idempotent."""
    client.work("objects", lambda job: apply(job.name or "", job.text), stop=stop, visibility=10)
