import kvd


def transfer(client: kvd.Client, source: str, target: str, amount: int) -> None:
    def add(tx: kvd.Transaction, key: str, delta: int) -> None:
        account = tx.get(key)
        balance = (int(account.text) if account else 0) + delta
        if balance < 0:
            raise ValueError(f"{key} has insufficient funds")
        tx.put(key, str(balance))

    def move(tx: kvd.Transaction) -> None:
        add(tx, source, -amount)
        add(tx, target, amount)

    client.transact(move)
