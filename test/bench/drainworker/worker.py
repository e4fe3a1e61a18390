"""A worker process of the benchmarks, for kvd's Python client. See main.go for its arguments and protocol."""

import json
import sys
import threading
import time
from collections import deque
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python"))
import kvd  # noqa: E402

NUMBER_DIGITS = 8
RESULT = "shipped"
REPORT_INTERVAL = 0.01

settings = json.loads(sys.argv[3])
client = kvd.Client(settings["endpoints"])
numbers: deque[bytes] = deque()
stop = threading.Event()


def complete(job: kvd.Message, tx: kvd.Transaction) -> None:
    queue = settings["queue"]
    tx.put(f"{{{queue}}}/results/{job.value[:NUMBER_DIGITS].decode()}", RESULT)
    tx.ack(queue, job)


def handle(job: kvd.Message) -> None:
    if settings["handler_ms"]:
        time.sleep(settings["handler_ms"] / 1000)
    if settings["transaction"]:
        client.transact(partial(complete, job))
    numbers.append(job.value[:NUMBER_DIGITS])


def print_numbers() -> None:
    if numbers:
        print(b" ".join([numbers.popleft() for _ in range(len(numbers))]).decode(), flush=True)


def print_until_stop() -> None:
    while not stop.wait(REPORT_INTERVAL):
        print_numbers()


def await_stop() -> None:
    sys.stdin.readline()
    stop.set()


def main() -> None:
    print("ready", flush=True)
    sys.stdin.readline()

    printer = threading.Thread(target=print_until_stop, daemon=True)
    printer.start()
    threading.Thread(target=await_stop, daemon=True).start()
    as_prefix = settings["queues"] > 0
    client.work(settings["queue"], handle, as_prefix=as_prefix, stop=stop, concurrency=settings["concurrency"])

    printer.join()
    print_numbers()
    print("stopped", flush=True)
    sys.stdin.readline()


main()
