"""Runs all recipes until SIGTERM. test/e2e/languages/scenario_test.go describes the environment and the output."""

import itertools
import os
import signal
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait

import kvd
from checkout import expire_order, pay_order, place_order
from config import watch_config
from fanin import run_dead_parts, run_parts, start_batch
from leader import campaign, follow
from ordered import run_in_order, submit
from ratelimit import count_request
from reconciler import run_reconciler, set_spec
from recurring import run_recurring
from result import await_result, run_tasks
from sessions import create_session, load_session, update_session
from throttle import send_emails
from transfer import transfer
from worker import run_worker

NAME = os.environ["NAME"]
tls = ssl.create_default_context(cafile=os.environ["KVD_CA"])
client = kvd.Client(os.environ["KVD_ENDPOINTS"].split(","), os.environ["KVD_TOKEN"], tls)
stop = threading.Event()
orders = itertools.count(1)
tasks = itertools.count(1)
numbers = itertools.count(1)


def report(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def repeat(step: Callable[[], str]) -> None:
    while not stop.wait(0.2):
        report(step())


def visit() -> str:
    key = f"app/sessions/{NAME}"
    if load_session(client, key, ttl=4) is None:
        create_session(client, key, "new", ttl=4)
    else:
        update_session(client, key, "seen")
    return "session"


def pay() -> str:
    transfer(client, "app/accounts/hot", f"app/accounts/{NAME}", 1)
    return "transfer"


def process(job: str) -> None:
    if job == "poison":
        raise ValueError("this job always fails")
    if job.startswith("slow"):
        time.sleep(12)
    report(f"job {job}")


def lead(held: kvd.HeldLock) -> None:
    client.put("app/reign", str(held.lock["token"]))
    report(f"leader {held.lock['token']}")
    held.wait_lost(0.3)


def buy() -> str:
    number = next(orders)
    order, product = f"{NAME}{number}", "tea" if number % 3 else "rare"
    if not place_order(client, order, product, timeout=1):
        return f"order {order} {product} sold-out"
    is_paid = number % 2 == 0 and pay_order(client, order)
    return f"order {order} {product} {'paid' if is_paid else 'unpaid'}"


def expire(job: kvd.Job) -> None:
    expire_order(client, job)
    report("expired")


def tick(tx: kvd.Transaction, due: int) -> None:
    tx.increment(f"app/ticks/{due}")
    report("tick")


def submit_task() -> str:
    task = str(next(tasks))
    submit(client, NAME, task)
    return f"submitted {task}"


def log_task(tx: kvd.Transaction, customer: str, task: str) -> None:
    earlier = tx.get(f"app/log/{customer}")
    tx.put(f"app/log/{customer}", f"{earlier.text if earlier else ''} {task}")


def begin_batch() -> str:
    time.sleep(0.5)
    batch = f"{NAME}{next(numbers)}"
    start_batch(client, batch, ["a", "bad", "c"])
    return f"batch {batch}"


def process_item(item: str) -> str:
    if item == "bad":
        raise kvd.GiveUp("this item is bad")
    return item.upper()


def merge(job: kvd.Job) -> None:
    def count(tx: kvd.Transaction) -> None:
        tx.increment(f"app/merged/{job.text}")
        tx.ack("merges", job)

    client.transact(count)
    report("merged")


def ask() -> str:
    task = f"{NAME}{next(numbers)}"
    try:
        result = await_result(client, task, task, wait=5)
    except kvd.Error as error:
        if error.reason != "unavailable":
            raise
        result = None
    return "unanswered" if result is None else f"answered {task} {result}"


def specify() -> str:
    set_spec(client, NAME, str(next(numbers)))
    return "specified"


def apply(name: str, spec: str) -> None:
    client.put(f"app/applied/{name}", spec)
    report("reconciled")


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    with ThreadPoolExecutor(21) as threads:
        recipes = [
            threads.submit(repeat, visit),
            threads.submit(repeat, lambda: f"rate {count_request(client, 'app/rate/shared', window=5)}"),
            threads.submit(repeat, pay),
            threads.submit(repeat, buy),
            threads.submit(repeat, submit_task),
            threads.submit(lambda: client.work("timeouts", expire, stop=stop, visibility=10)),
            threads.submit(run_recurring, client, stop, "ticks", 1, tick),
            threads.submit(run_in_order, client, stop, lambda *_: report("task"), log_task),
            threads.submit(repeat, begin_batch),
            threads.submit(run_parts, client, stop, process_item),
            threads.submit(run_dead_parts, client, stop),
            threads.submit(lambda: client.work("merges", merge, stop=stop, visibility=10)),
            threads.submit(repeat, ask),
            threads.submit(run_tasks, client, stop, str.upper),
            threads.submit(repeat, specify),
            threads.submit(run_reconciler, client, stop, apply),
            threads.submit(send_emails, client, stop, lambda _: report("sent")),
            threads.submit(run_worker, client, stop, process),
            threads.submit(campaign, client, NAME, stop, lead),
            threads.submit(follow, client, stop, lambda leader: report(f"observed {leader.owner} {leader.token}")),
            threads.submit(watch_config, client, stop, lambda config: report(f"config {config['app/config/version']}")),
        ]
        wait(recipes, return_when=FIRST_EXCEPTION)
        stop.set()
    for recipe in recipes:
        recipe.result()


if __name__ == "__main__":
    main()
