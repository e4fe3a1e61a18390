"""Queues orders, bills them under a lock, and prints the invoices from a watch.

usage: PYTHONPATH=../../client/python python3 orders.py [ENDPOINT...]
"""

import itertools
import os
import sys
import threading

import kvd

ORDERS = 10


def print_invoices(client: kvd.Client, after: int) -> None:
    for _, invoice in itertools.islice(client.watch("invoices/", after), ORDERS):
        print(invoice.key, invoice.value.decode(), flush=True)


def bill(client: kvd.Client, order: kvd.Message) -> None:
    """Writes the invoice and acknowledges the order atomically. Under the lock, it fails once that is lost."""
    result = client.txn([
        {"put": {"key": f"invoices/{order.value.decode()}", "text": "billed"}},
        {"ack": {"queue": "orders", "id": order.id}},
    ])
    if not result["succeeded"]:
        raise RuntimeError(f"order {order.value.decode()} was redelivered to another consumer")


def main() -> None:
    client = kvd.Client(sys.argv[1:] or ["http://127.0.0.1:7402"], os.environ.get("KVD_TOKEN", ""))
    revision = client.put("billing/worker", b"python", ttl=60)
    watcher = threading.Thread(target=print_invoices, args=(client, revision), daemon=True)
    watcher.start()

    for _ in range(ORDERS):
        client.push("orders", str(client.increment("last-order")).encode())
    with client.hold("billing", wait=30):
        while order := client.pop("orders"):
            bill(client, order)

    watcher.join()


if __name__ == "__main__":
    main()
