"""Data whose fixed shards have no name, as in release 0.2, opens with an `App`."""

from typing import Any

import coracle
import pytest
from coracle import App, Event, Kind, Log, Store
from test_app import Text, until


def with_unnamed_shards(kind: Kind) -> App:
    app = App()
    # `App.fixed` refuses an empty name.
    app._fixed.append(("", kind, 2))
    return app


class SilentText(Text):
    def apply(self, cx: coracle.BytesContext, command: bytes) -> Any:
        self.text += command


class UpgradedText(SilentText):
    def apply(self, cx: coracle.BytesContext, command: bytes) -> Any:
        return Text.apply(self, cx, command) if coracle.version_in_effect() >= 2 else super().apply(cx, command)

    def query(self, request: bytes) -> bytes:
        return b"%d" % coracle.version_in_effect()

    schema = coracle.Schema(2)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (Kind(SilentText), Kind(UpgradedText)),
        (Kind(SilentText).without_sessions(), Kind(UpgradedText).sessions_since(2)),
        (Kind(SilentText).sessions_since(1), Kind(UpgradedText).sessions_since(1)),
    ],
)
def test_machines_gain_a_name_sessions_and_events(alone: dict[str, Any], before: Kind, after: Kind) -> None:
    app = with_unnamed_shards(before).kind("text", before)
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        for number in (1, client.create("mine", "text").id):
            client.commit(number, b"a")
            node.snapshot(number)
            client.commit(number, b"b")
    app = App().fixed("text", after, 2).kind("text", after)
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        for shard in (client.shard(1), client.shard("mine")):
            until(lambda shard=shard: shard.read() == b"2")
            assert (shard.write(b"c"), shard.read_feed()) == (b"abc", [Event(1, b"c")])


def test_a_kind_starts_to_read_its_parameters(alone: dict[str, Any]) -> None:
    with coracle.Node(App().kind("text", Text), **alone) as node, node.client(timeout=60) as client:
        client.create("mine", "text", parameters=b">").write(b"a")
    app = App().kind("text", Kind.with_parameters(lambda text: lambda shard: Text(shard, text)))
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        assert client.shard("mine").read() == b">a"


def test_stores_and_logs_open(alone: dict[str, Any]) -> None:
    store = Kind(Store(memory_mib=8))
    app = with_unnamed_shards(store).kind("topic", Log())
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        coracle.StoreClient(client).put(b"key", b"value")
        index = client.create("orders", "topic").write(b"paid")
    app = App().fixed("store", store, 2).kind("topic", Log())
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        assert client.shard(client.shard_of(b"key")).read(b"key") == b"value"
        assert client.shard("orders").read_feed() == [Event(index, b"paid")]
