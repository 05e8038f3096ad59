"""Machines whose commands run once."""

import asyncio
import enum
import gc
import random
import re
import runpy
import threading
import weakref
from collections import deque
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from decimal import Decimal
from itertools import islice
from pathlib import Path
from typing import Any, Literal
from uuid import UUID, uuid4

import coracle
import pytest
from coracle import App, Kind, MemoryCluster, Refused, Rejected, Table
from test_app import Text

ROOT = Path(__file__).parents[2]
BANK = runpy.run_path(str(ROOT / "python" / "examples" / "bank.py"), run_name="bank")
ROWS = Table[tuple[str, int], bytes]("rows")
STEPS = {}
PLACES = pytest.mark.parametrize("place", [Kind, Kind.on_disk])


@dataclass
class Script(coracle.Machine):
    """Runs the function that a test has put into `STEPS`."""

    TABLES = [ROWS]
    Event = str

    count: int = 0
    jobs: set[str] = field(default_factory=set)
    lines: list[str] = field(default_factory=list)

    def apply(self, cx: coracle.Context, command: str) -> Any:
        return STEPS[command](self, cx)

    def query(self, tables: coracle.Tables, query: str | None) -> Any:
        return STEPS[query](self, tables) if query else [self, list(tables.range(ROWS))]

    def returned(self, cx: coracle.Context, message: coracle.Returned) -> None:
        self.lines.append(f"{message.command()} to {message.target}: {message.cause} {message.error}")


def step(function):
    name = uuid4().hex
    STEPS[name] = function
    return name


def start(kind):
    cluster = MemoryCluster(App().kind("script", kind))
    cluster.pause_time()
    return cluster, cluster.client(timeout=120).create("one", "script")


def upgrade(cluster, kind):
    for node in cluster.nodes:
        cluster.upgrade(node, App().kind("script", kind))


@PLACES
def test_any_exception_undoes_the_whole_command(place):
    def change(machine, cx, error):
        machine.count += 1
        machine.jobs.add("job")
        cx.insert(ROWS, ("a", 1), b"row")
        cx.emit("event")
        cx.after(1, step(lambda it, _: it.lines.append("timer")))
        cx.send(coracle.Address("one", Script), step(lambda it, _: it.lines.append("message")))
        error()

    def refuse():
        raise Refused({"Limit": {"cents": 2**70}})

    cluster, shard = start(place(Script))
    with cluster:
        empty = shard.read()
        with pytest.raises(Refused) as refusal:
            shard.write(step(lambda it, cx: change(it, cx, refuse)))
        assert refusal.value.error == {"Limit": {"cents": 2**70}}
        for mistake, error, text in [
            (lambda it, cx: {}["cents"], Rejected, "KeyError: 'cents'"),
            (lambda it, cx: setattr(it, "count", "1"), Rejected, "`count`: expected an integer"),
            (lambda it, cx: setattr(it, "cache", {}), Rejected, "Script.cache would not be stored"),
            (lambda it, cx: cx.insert(ROWS, ("a", "b"), b""), Rejected, "needs an int"),
            (lambda it, cx: cx.get(Table[int, int]("other"), 1), Rejected, "not in the TABLES"),
            (lambda it, cx: cx.insert(ROWS, ("a", 1), bytes(2 << 20)), Refused, "a value has"),
        ]:
            with pytest.raises(error, match=text):
                shard.write(step(lambda it, cx, mistake=mistake: change(it, cx, lambda: mistake(it, cx))))
        cluster.advance(2)
        cluster.deliver()
        assert (shard.read(), shard.read_feed()) == (empty, [])

        shard.write(step(lambda it, cx: change(it, cx, lambda: None)))
        cluster.deliver()
        cluster.advance(2)
        assert shard.read() == [{"count": 1, "jobs": ["job"], "lines": ["message", "timer"]}, [[["a", 1], b"row"]]]
        assert shard.read_feed() == [coracle.Event(1, "event")]


@PLACES
def test_sets_and_random_numbers_count_once_across_failovers_and_restarts(place):
    take = step(lambda it, _: it.jobs.remove(job := random.choice(list(it.jobs))) or job)
    cluster, shard = start(place(Script))
    with cluster:
        shard.write(step(lambda it, _: it.jobs.update(map(str, range(12)))))
        taken = []
        for node in cluster.nodes * 2:
            taken += [shard.write(take, id=f"take-{len(taken)}"), shard.write(take)]
            if node == 2:
                cluster.snapshot(shard.id)
            cluster.restart(cluster.leader(shard.id))
            assert shard.write(take, id=f"take-{len(taken) - 2}") == taken[-2]
        assert sorted(map(int, taken)) == list(range(12))
        assert shard.verify().is_consistent


@PLACES
def test_scans_follow_the_order_of_keys_and_see_the_writes_of_their_command(place):
    keys = sorted((name, number) for name in ("", "a", "a\0", "ab", "ü") for number in (-(2**100), -1, 0, 255, 2**64))

    def fill(_, cx):
        for key in random.sample(keys, len(keys)):
            cx.insert(ROWS, key, b"")

    def scan(_, tables):
        scans = [tables.range(ROWS), tables.range(ROWS, keys[3], keys[9], reverse=True), tables.prefixed(ROWS, "a")]
        return [[key for key, _ in rows] for rows in scans] == [keys, keys[8:2:-1], keys[5:10]]

    def remove_each_successor(_, cx):
        seen = []
        for key, _ in cx.range(ROWS):
            seen.append(key)
            if len(seen) > 4 and key != keys[-1]:
                cx.remove(ROWS, keys[keys.index(key) + 1])
        return seen == keys[:4] + keys[4::2]

    cluster, shard = start(place(Script))
    with cluster:
        shard.write(step(fill))
        assert shard.read(step(scan)) and shard.write(step(scan)) and shard.write(step(remove_each_successor))


def test_a_context_ends_with_its_call_and_a_query_changes_nothing():
    kept, local = [], threading.local()
    cluster, shard = start(Script)
    with cluster:
        shard.write(step(lambda _, cx: kept.append(cx) or setattr(local, "mark", cx.name)))
        assert shard.write(step(lambda *_: local.mark)) == "one", "the thread keeps its state"
        with pytest.raises(coracle.CoracleError, match="only during the call"):
            kept[0].emit("late")
        with pytest.raises(Rejected, match="only during the call"):
            shard.read(step(lambda *_: kept[0].emit("in a query")))
        shard.read(step(lambda it, _: it.lines.append("lost")))
        assert shard.read()[0]["lines"] == []


def test_a_message_returns_with_its_cause_and_a_timer_can_be_cancelled():
    def refuse(*_):
        raise Refused("no")

    def send(_, cx):
        cx.send(coracle.Address("one"), refused)
        cx.send(coracle.Address("nobody"), "lost")
        timer = cx.after(1, step(lambda it, _: it.lines.append("timer")))
        return [cx.cancel(timer), cx.cancel(timer), cx.is_timer, cx.sender]

    refused = step(refuse)
    cluster, shard = start(Script)
    with cluster:
        assert shard.write(step(send)) == [True, False, False, None]
        cluster.deliver()
        cluster.advance(2)
        assert set(shard.read()[0]["lines"]) == {f"{refused} to one: Refused no", "lost to nobody: NoSuchShard None"}


class Colour(enum.Enum):
    Red = 1


@dataclass(frozen=True, slots=True)
class Clear:
    pass


@dataclass(frozen=True, slots=True)
class Keep:
    id: UUID
    at: datetime
    price: Decimal
    rate: float
    colour: Colour
    size: Literal["S", "L"]
    seats: dict[tuple[int, str], deque[bytes]]
    parts: tuple["Keep", ...] = ()
    note: str | None = None

    def __post_init__(self):
        if self.rate < 0:
            raise Refused("negative")


@dataclass
class Box(coracle.Machine):
    Event = Keep | Clear

    content: Keep | None = None

    def apply(self, cx: coracle.Context, command: Keep | Clear) -> int:
        self.content = command if isinstance(command, Keep) else None
        cx.emit(command)
        return cx.index

    def query(self, tables: coracle.Tables, query: None) -> Keep | None:
        return self.content


def test_values_keep_their_types_and_a_request_id_means_the_same_in_each_form():
    now, id = datetime.now(timezone.utc), uuid4()
    keep = Keep(id, now, Decimal("0.10"), 1, Colour.Red, "S", {(1, "a"): deque([b"\xff" * 300])})
    fields = {"id": str(id), "at": now.isoformat(), "price": "0.10", "rate": 1.0, "colour": "Red", "size": "S"}
    plain = {**fields, "seats": {(1, "a"): [b"\xff" * 300]}}
    cluster, shard = start(Box)
    with cluster:
        assert shard.write(keep, id="once") == shard.write({"Keep": plain}, id="once")
        with pytest.raises(coracle.IdInUse):
            shard.write(replace(keep, note=""), id="once")
        shard.write(nested := replace(keep, parts=(keep,)))
        assert coracle.convert(shard.read(), Keep) == nested
        with shard.producer() as producer:
            producer.send(Clear())
        assert shard.read() is None
        assert [coracle.convert(it.value, Box.Event) for it in islice(shard.follow(), 3)] == [keep, nested, Clear()]

        for command, error, text in [
            ({"Keep": {**plain, "id": "17"}}, Rejected, "`Keep.id`: expected a UUID"),
            ({"Keep": {**plain, "more": 1}}, Rejected, "no field `more`"),
            ({"Keep": fields}, Rejected, "`seats` of Keep is missing"),
            ({"Keep": {**plain, "rate": -1}}, Refused, "negative"),
            (object(), TypeError, "cannot be stored or sent"),
            (2**128, ValueError, "128 bits"),
        ]:
            with pytest.raises(error, match=text):
                shard.write(command)
        with pytest.raises(Refused, match="negative"), shard.producer() as producer:
            producer.send({"Keep": {**plain, "rate": -1}})
        with pytest.raises(Rejected, match="typed machine"):
            cluster.client().commit(shard.id, b"\x01\x00")


@PLACES
def test_a_release_adds_fields_and_tables_but_cannot_lose_any(place):
    notes = Table[int, str]("notes")

    @dataclass
    class Second(Script):
        TABLES = [ROWS, notes]
        owner: str | None = None

    @dataclass
    class Renamed(Second):
        TABLES = [ROWS, Table[int, str]("remarks")]

    @dataclass
    class Forgetful(Script):
        TABLES = Second.TABLES

    cluster, shard = start(place(Script))
    with cluster:
        shard.write(step(lambda it, _: setattr(it, "count", 7)))
        upgrade(cluster, place(Second))
        shard.write(step(lambda it, _: None))
        # The table is still empty, so the first release can return.
        upgrade(cluster, place(Script))
        upgrade(cluster, place(Second))
        shard.write(step(lambda it, cx: cx.insert(notes, 1, "kept")))
        # One replica finds the row in its log, and another in its snapshot.
        for node in (2, 3):
            with pytest.raises(coracle.CoracleError, match="notes"):
                cluster.upgrade(node, App().kind("script", place(Renamed)))
            cluster.upgrade(node, App().kind("script", place(Second)))

        # The new field is not set yet, so a release without it can take over.
        upgrade(cluster, place(Forgetful))
        assert shard.read(step(lambda it, tables: [it.count, tables.get(notes, 1)])) == [7, "kept"]
        upgrade(cluster, place(Second))
        shard.write(step(lambda it, _: setattr(it, "owner", "ann")))
        upgrade(cluster, place(Forgetful))
        with pytest.raises(Rejected, match="no field `owner`"):
            shard.write(step(lambda it, _: None))


@pytest.mark.parametrize("place", ["memory", "disk"])
def test_a_backup_restores_fields_and_rows(alone, tmp_path, place):
    app = App().kind("memory", Script).kind("disk", Kind.on_disk(Script))
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        shard = client.create("one", place)
        shard.write(step(lambda it, cx: it.jobs.add("job") or cx.insert(ROWS, ("a", 1), b"row")))
        saved = shard.read()
        client.backup(tmp_path / "backups")
        shard.write(step(lambda it, cx: it.jobs.clear() or cx.remove(ROWS, ("a", 1))))
        assert client.shard(client.restore_shard(tmp_path / "backups", "one", "copy")).read() == saved


@pytest.mark.parametrize("takes_snapshot", [True, False])
def test_the_data_of_a_machine_on_bytes_stays_with_that_class(alone, takes_snapshot):
    with coracle.Node(App().fixed("text", Text, 1), **alone) as node:
        node.client(timeout=60).shard(0).write(b"kept")
        if takes_snapshot:
            node.snapshot(0)
    with pytest.raises(coracle.CoracleError), coracle.Node(App().fixed("text", Script, 1), **alone) as node:
        node.client(timeout=3).shard(0).read()
    with coracle.Node(App().fixed("text", Text, 1), **alone) as node:
        assert node.client(timeout=60).shard(0).read() == b"kept"


@dataclass
class Deposit:
    cents: int

    def __post_init__(self):
        self.cents *= 100


@dataclass
class Withdraw:
    cents: int


def test_a_single_command_is_not_mistaken_for_another_and_can_gain_siblings():
    @dataclass
    class First(coracle.Machine):
        Event = Deposit
        cents: int = 0

        def apply(self, cx, command: Deposit):
            cx.emit(command)
            cx.after(1, {"Deposit": {"cents": 1}})
            self.cents += command.cents

        def query(self, tables, query):
            return self.cents

    @dataclass
    class Second(First):
        def apply(self, cx, command: Deposit | Withdraw):
            self.cents += command.cents if isinstance(command, Deposit) else -command.cents

    cluster, shard = start(First)
    with cluster:
        shard.write(deposit := Deposit(1))
        assert coracle.convert(shard.read_feed()[0].value, Deposit) == deposit
        with pytest.raises(Rejected, match="no variant `Withdraw`"):
            shard.write(Withdraw(5))
        upgrade(cluster, Second)
        cluster.advance(2)
        shard.write(Withdraw(5))
        assert shard.read() == 100 + 1 - 5


@dataclass(frozen=True)
class Point:
    x: int
    limit: int | None = 100


@dataclass(frozen=True)
class FreePoint(Point):
    limit: int | None = None


@dataclass
class Paint:
    key: Any = 0
    rate: float = 0


@dataclass
class Canvas(coracle.Machine):
    colours: dict[Point, Colour] = field(default_factory=lambda: {Point(0): Colour.Red})
    order: list[int] = field(default_factory=list)

    def apply(self, cx, command: str):
        STEPS[command](self)

    def query(self, tables, query):
        return self


def test_a_stored_value_comes_back_as_it_was_or_is_refused():
    other = enum.Enum("Other", ["Blue", "Red"])
    cluster, shard = start(Canvas)
    with cluster:
        for key, colour in [(FreePoint(1), Colour.Red), (Point(1), other.Red)]:
            with pytest.raises(Rejected, match="would come back as another class"):
                shard.write(step(lambda it, key=key, colour=colour: it.colours.update({key: colour})))
        shard.write(step(lambda it: setattr(it, "order", {2: 0, 10: 0, 1: 0}.keys())))
        assert coracle.convert(shard.read(), Canvas) == Canvas(order=[2, 10, 1])
        with pytest.raises(TypeError, match="use their value"):
            shard.write(enum.Flag("Rights", ["Read"])(0))


def test_a_machine_of_scalars_finds_its_fields_as_they_were_stored():
    @dataclass
    class Flat(coracle.Machine):
        level: int | None = 0

        def apply(self, cx, command: str):
            return STEPS[command](self)

        def query(self, tables, query):
            pass

    cluster, shard = start(Flat)
    with cluster:
        shard.write(step(lambda it: setattr(it, "level", enum.IntEnum("Level", ["Low"]).Low)))
        assert shard.write(step(lambda it: repr(it.level))) == "1"
        for mistake in [
            lambda it: setattr(it, "level", True),
            lambda it: setattr(it, "other", 2),
            lambda it: setattr(it, "level", 2) or 1 / 0,
        ]:
            with pytest.raises(Rejected):
                shard.write(step(mistake))
            assert shard.write(step(vars)) == {"level": 1}


def test_a_value_that_only_equals_the_default_makes_another_request():
    @dataclass
    class Painter(Script):
        def apply(self, cx, command: Paint):
            return cx.index

    cluster, shard = start(Painter)
    with cluster:
        assert shard.write(Paint(), id="once") == shard.write({"Paint": {}}, id="once")
        with pytest.raises(coracle.IdInUse):
            shard.write(Paint(False), id="once")


def test_asyncio_keeps_the_order_of_writes_and_frees_a_loop_with_calls_in_flight():
    async def write(client):
        store, script = await client.create("keys", "store"), await client.create("one", "script")
        await asyncio.gather(store.put(b"key", b"first"), store.write({b"key": b"second"}))
        assert await store.get(b"key") == b"second"
        script.write(step(lambda *_: is_freed.wait(120)))
        return weakref.ref(asyncio.get_running_loop())

    is_freed = threading.Event()
    with MemoryCluster(App().kind("script", Script).kind("store", coracle.Store())) as cluster:
        loop = asyncio.run(write(cluster.async_client(timeout=120)))
        gc.collect()
        is_freed.set()
        assert loop() is None


def test_a_thread_of_python_can_start_a_node_and_end(alone):
    app = App().fixed("script", Kind.with_parameters(lambda _: Script), 1)
    thread = threading.Thread(target=lambda: coracle.Node(app, **alone).stop())
    thread.start()
    thread.join()
    with coracle.Node(app, **alone) as node:
        assert node.client(timeout=60).shard(0).read()[0]["count"] == 0


def test_mistakes_in_a_class_are_named_before_a_node_starts():
    class Old(coracle.Machine):
        def __init__(self, shard):
            pass

    def machine(**attributes):
        return dataclass(type("Wrong", (Script,), attributes))

    for wrong, text in [
        (Old, "coracle.BytesMachine"),
        (machine(TABLES=[Table("plain")]), "needs the types"),
        (machine(TABLES=[Table[float, int]("rates")]), "must be int, str"),
        (machine(TABLES=[ROWS, Table[int, int]("rows")]), "same name"),
        (machine(__annotations__={"path": Path}, path=Path()), "Path.* cannot be stored"),
        (machine(cache={}), "Wrong.cache would not be stored"),
        (machine(__annotations__={"id": UUID}, id=field(default_factory=uuid4)), "other defaults each time"),
        (machine(__annotations__={"last": deque}, last=field(default_factory=lambda: deque(maxlen=9))), "maxlen"),
        (machine(Event=int | Clear), "a union has either"),
    ]:
        with pytest.raises(TypeError, match=text):
            Kind(wrong)


def test_the_example_of_the_manual_pays_once_and_refunds():
    async def pay_many(client):
        ann = (await client.group("banks")).by_key("ann")
        payments = [ann.write({"Pay": {"from": "ann", "to": to, "cents": 1}}) for to in ["bob", "nobody"] * 10]
        await asyncio.gather(*payments)

    manual = (ROOT / "docs" / "python.md").read_text()
    assert (ROOT / "python" / "examples" / "bank.py").read_text() in manual
    names = {**BANK}
    exec(re.findall(r"(def test_.*?)```", manual, re.DOTALL)[0], names)
    names["test_a_payment_survives_a_crash"]()
    with MemoryCluster(BANK["APP"]) as cluster:
        client = cluster.client(timeout=120)
        assert [BANK["pay"](client), BANK["pay"](client)] == [70, 70]
        asyncio.run(pay_many(cluster.async_client(timeout=120)))
        cluster.deliver()
        assert [client.group("banks").by_key(name).read(name) for name in ("ann", "bob", "eve")] == [60, 140, None]
