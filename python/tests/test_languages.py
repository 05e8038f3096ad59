"""Node.js, Python and Rust call the example `payments` while its processes are killed."""

import json
import os
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice, permutations
from pathlib import Path

import coracle
import pytest

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug" / "examples"
SCRIPT = Path(__file__).parent / "callers" / "payments.mjs"
# More than a float holds exactly.
CENTS = 2**60 + 1


@dataclass
class Pay:
    from_: str
    to: str
    cents: int


class Site:
    """Three processes of the example."""

    def __init__(self, stack, directory, addresses):
        self.stack, self.directory = stack, directory
        self.peers, self.fronts = addresses[:3], addresses[3:]
        self.nodes = [self.start(at) for at in range(3)]
        client = coracle.Client.connect(self.peers, timeout=120)
        self.banks = client.create_group("banks")
        for name, cents in [("ann", CENTS), ("bob", 0)]:
            self.banks.by_key(name).write({"Open": {"name": name, "cents": cents}})

    def run(self, *command):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.directory, **pipes))
        self.stack.callback(process.kill)
        return process

    def start(self, at):
        members = [f"{id}={peer}" for id, peer in enumerate(self.peers, 1)]
        return self.run(EXAMPLES / "payments", self.fronts[at], str(at + 1), str(at), *members)

    def kill_and_start(self, at):
        self.nodes[at].kill()
        self.nodes[at].wait()
        self.nodes[at] = self.start(at)

    def node_js(self, task):
        return self.run("node", SCRIPT, task, *(f"http://{front}" for front in self.fronts))

    def pay(self, id, cents):
        try:
            return str(self.banks.by_key("ann").write(Pay("ann", "bob", cents), id=id))
        except coracle.Refused as refusal:
            return f"refused: {refusal.error}"


@pytest.fixture
def site(tmp_path, free_members):
    with ExitStack() as stack:
        yield Site(stack, tmp_path, [member.split("=")[1] for member in free_members(6)])


def caller(process):
    def pay(id, cents):
        print(id, "ann", "bob", cents, file=process.stdin)
        return process.stdout.readline().strip()

    return pay


def test_each_language_repeats_the_requests_of_the_others_and_the_feed_has_no_gap(site):
    callers = [site.pay, caller(site.node_js("pay")), caller(site.run(EXAMPLES / "payments_caller", *site.peers))]
    feed, payments, left = site.node_js("follow").stdout, [], CENTS
    for number, (first, *others) in enumerate(permutations(callers)):
        cents = 2**54 + 2 * number + 1
        payments.append(-cents)
        left -= cents
        assert first(f"order-{number}", cents) == str(left)
        assert first(f"excess-{number}", CENTS) == "refused: the balance does not allow that"
        # Each process is killed twice, so the leader and the server of the feed are among them.
        site.kill_and_start(number % 3)
        for repeat in others:
            assert repeat(f"order-{number}", cents) == str(left)
            assert repeat(f"excess-{number}", CENTS) == "refused: the balance does not allow that"

    # A last payment shows that no event came twice.
    site.pay("last", 1)
    assert [int(json.loads(line)["cents"]) for line in islice(feed, len(payments) + 1)] == [*payments, -1]
    assert site.banks.by_key("ann").read("ann") == left - 1
    credits = islice(site.banks.by_key("bob").follow(), len(payments) + 1)
    assert [event.value for event in credits] == [{"name": "bob", "cents": -it} for it in [*payments, -1]]

    with pytest.raises(coracle.IdInUse):
        site.pay("last", 2)
    with pytest.raises(coracle.Rejected, match="`Pay.cents`: expected an integer, not a string"):
        site.pay("typo", "1")
    with pytest.raises(coracle.Refused, match="no such account"):
        site.banks.by_key("ann").read("nobody")
