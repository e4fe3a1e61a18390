import json

import kvd


def place_order(client: kvd.Client, order: str, product: str, timeout: kvd.Duration) -> bool:
    """Reserves an item until the timeout. Returns False if the product is sold out.

    If the order exists, even as an expired one, it reserves nothing and returns True.
    """

    def place(tx: kvd.Transaction) -> None:
        if tx.get(f"app/orders/{order}"):
            return  # the order was submitted twice
        tx.increment(f"app/stock/{product}", -1, min=0)
        tx.put(f"app/orders/{order}", "unpaid")
        tx.push_job("timeouts", order, json.dumps({"order": order, "product": product}), delay=timeout)

    try:
        client.transact(place)
    except kvd.Error as error:
        if error.reason != "out_of_bounds":
            raise
        return False
    return True


def pay_order(client: kvd.Client, order: str) -> bool:
    """Returns False if a worker has taken the timeout job. For an order that exists, the result is final."""

    def pay(tx: kvd.Transaction) -> bool:
        status = tx.get(f"app/orders/{order}")
        if status and status.text == "unpaid":
            is_in_time = tx.cancel_job("timeouts", order)
            tx.put(f"app/orders/{order}", "paid" if is_in_time else "late")
            return is_in_time
        return status is not None and status.text == "paid"

    return client.transact(pay)


def expire_order(client: kvd.Client, job: kvd.Job) -> None:
    """Run it with client.work("timeouts", lambda job: expire_order(client, job)), without max_attempts."""
    reservation = json.loads(job.text)

    def expire(tx: kvd.Transaction) -> None:
        # A job that was restored or pushed again must neither expire a paid order nor restock twice.
        status = tx.get(f"app/orders/{reservation['order']}")
        if status and status.text in ("unpaid", "late"):
            tx.increment(f"app/stock/{reservation['product']}")
            tx.put(status.key, "expired")
        tx.ack("timeouts", job)

    client.transact(expire)
