import threading
from collections.abc import Callable

import kvd


def inbox(customer: str) -> str:
    return "app/inbox/{" + customer + "}/"


def submit(client: kvd.Client, customer: str, task: str) -> None:
    def append(tx: kvd.Transaction) -> None:
        last = tx.list(inbox(customer), limit=1, reverse=True)
        number = int(last[0].key.removeprefix(inbox(customer))) + 1 if last else 0
        tx.put(f"{inbox(customer)}{number:015d}", task)
        tx.push_job("customers", customer, customer)

    client.transact(append)


def run_in_order(
    client: kvd.Client,
    stop: threading.Event,
    perform: Callable[[str, str], None],
    record: Callable[[kvd.Transaction, str, str], None],
) -> None:
    """Calls perform and then record with a customer and its oldest task.

    perform has the effects outside kvd, which repeat only after a failure. record may be called again, but its writes
    commit once.
    """

    def handle(job: kvd.Job) -> None:
        customer = job.text
        oldest = client.list(inbox(customer), limit=1)
        if oldest:
            perform(customer, oldest[0].text)

        def advance(tx: kvd.Transaction) -> None:
            if oldest:
                record(tx, customer, oldest[0].text)
                tx.delete(oldest[0].key)
            tx.ack("customers", job)
            if tx.list(inbox(customer), limit=1):
                tx.push_job("customers", customer, customer)

        client.transact(advance)

    client.work("customers", handle, stop=stop, visibility=10)
