"""Payments between accounts on 16 shards.

python bank.py node ID DIR MEMBER...     one node of a cluster
python bank.py pay PEER...               a client that opens two accounts, and pays once
"""

import sys
from dataclasses import dataclass

import coracle

BALANCES = coracle.Table[str, int]("balances")


@dataclass
class Open:
    name: str
    cents: int


@dataclass
class Pay:
    from_: str
    to: str
    cents: int


@dataclass
class Credit:
    from_: str
    to: str
    cents: int


@dataclass
class Booked:
    name: str
    cents: int


def add(cx: coracle.Context, name: str, cents: int) -> int:
    balance = cx.get(BALANCES, name)
    if balance is None or balance + cents < 0:
        raise coracle.Refused("no such account" if balance is None else "not enough money")
    cx.insert(BALANCES, name, balance + cents)
    cx.emit(Booked(name, cents))
    return balance + cents


@dataclass
class Bank(coracle.Machine):
    TABLES = [BALANCES]
    Event = Booked

    payments: int = 0

    def apply(self, cx: coracle.Context, command: Open | Pay | Credit) -> int:
        match command:
            case Open(name, cents) if not cx.contains(BALANCES, name):
                cx.insert(BALANCES, name, 0)
                return add(cx, name, cents)
            case Pay(payer, to, cents) if cents > 0:
                self.payments += 1
                cx.send(BANKS.by_key(to), Credit(payer, to, cents))
                return add(cx, payer, -cents)  # a refusal also undoes the two lines above
            case Credit(_, to, cents) if cx.sender is not None:
                return add(cx, to, cents)
        raise coracle.Refused("that is not allowed")

    def returned(self, cx: coracle.Context, message: coracle.Returned) -> None:
        if message.may_be_applied:
            raise coracle.Refused("an operator must check whether this payment has arrived")
        credit = message.command(Bank)
        add(cx, credit.from_, credit.cents)

    def query(self, tables: coracle.Tables, name: str) -> int | None:
        return tables.get(BALANCES, name)


BANKS = coracle.Group("banks", 16, Bank)
APP = coracle.App().group(BANKS.name, coracle.Kind.on_disk(Bank), BANKS.size)


def pay(client: coracle.Client) -> int:
    banks = client.create_group("banks")
    for name in ("ann", "bob"):
        banks.by_key(name).write(Open(name, 100), id=f"open-{name}")
    balance: int = banks.by_key("ann").write(Pay("ann", "bob", 30), id="order-17")
    return balance


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["node", node_id, data_dir, *members]:
            coracle.Node(APP, id=int(node_id), data_dir=data_dir, members=members).serve_forever()
        case ["pay", *peers]:
            print("ann has", pay(coracle.Client.connect(peers, timeout=60)))
        case _:
            sys.exit(__doc__)
