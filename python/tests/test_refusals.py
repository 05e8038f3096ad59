"""Machines that refuse commands and queries."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import coracle
import pytest

REFUSAL = b"\xffcoracle.reply\xff\x01no"


class Picky(coracle.BytesMachine):
    """Emits and echoes commands. It refuses `no` after it has had every kind of effect."""

    schema = coracle.Schema(with_time=True)

    def __init__(self, _shard: int) -> None:
        self.timer = -1

    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        cx.emit(command)
        if command == b"no":
            cx.cancel(self.timer)
            cx.after(0, b"undone")
            raise coracle.Refused("nö")
        if command == b"timers":
            cx.after(0, b"no")
            self.timer = cx.after(0.05, b"last")
        return command

    def query(self, request: bytes) -> bytes:
        if request == b"no":
            raise coracle.Refused("nö")
        return request


@pytest.fixture
def client(alone: dict[str, Any]) -> Iterator[coracle.Client]:
    with coracle.Node(coracle.App().fixed("picky", Picky, 2), **alone) as node, node.client(timeout=60) as client:
        yield client


def test_callers_get_the_refusal_and_other_replies_unchanged(client: coracle.Client) -> None:
    shard = client.shard(0)
    calls: list[Callable[[bytes], Any]] = [shard.write, shard.read, lambda it: client.commit(0, it).reply]
    for call in calls:
        with pytest.raises(coracle.Refused, match=r"^nö$"):
            call(b"no")
        assert [call(reply) for reply in (b"", b"yes", REFUSAL)] == [b"", b"yes", REFUSAL]
    batch = client.propose_batch(0, [b"yes", b"no", REFUSAL], replies=True)
    assert batch == [b"yes", b"", REFUSAL]
    assert {at: str(error) for at, error in batch.refusals.items()} == {1: "nö"}


def test_a_flush_raises_once_for_the_refused_commands_of_its_producer(client: coracle.Client) -> None:
    shard = client.shard(0)
    with shard.producer() as producer:
        for command in (b"first", b"no", b"no", b"second"):
            producer.send(command)
        with pytest.raises(coracle.Refused, match=r"refused 2 .* with nö$"):
            producer.flush()
        producer.send(b"third")
    assert [event.value for event in shard.read_feed()] == [b"first", b"second", b"third"]


def test_refused_commands_and_timers_leave_no_effect_in_a_replay_either(alone: dict[str, Any]) -> None:
    app = coracle.App().fixed("picky", Picky, 2)
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        shard = client.shard(0)
        with pytest.raises(coracle.Refused):
            shard.write(b"no")
        shard.write(b"timers")
        events = shard.follow()
        assert [next(events).value for _ in range(2)] == [b"timers", b"last"]
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        shard = client.shard(0)
        shard.write(b"again")
        assert [event.value for event in shard.read_feed()] == [b"timers", b"last", b"again"]


class Document(coracle.BytesMachine):
    """Echoes JSON, and refuses what is too deep for Python."""

    def __init__(self, _shard: int) -> None:
        pass

    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        try:
            return json.dumps(json.loads(command), separators=(",", ":")).encode()
        except RecursionError:
            raise coracle.Refused("too deep") from None

    def query(self, request: bytes) -> bytes:
        return request


def test_deep_recursion_does_not_overflow_the_stack(alone: dict[str, Any]) -> None:
    """Python 3.13 allows 10,000 levels in C, whatever the size of the stack. Other versions may refuse these."""
    with coracle.Node(coracle.App().fixed("json", Document, 1), **alone) as node, node.client(timeout=60) as client:
        with suppress(coracle.Refused):
            client.shard(0).write(b'{"a":' * 9900 + b"1" + b"}" * 9900)
        assert client.shard(0).write(b"[[1]]") == b"[[1]]"
