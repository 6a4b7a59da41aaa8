"""The example of the whole design does what its tutorial claims, on real libp2p, the embedded chain and Kubo."""

import re
import tomllib
from collections import defaultdict

import safetensors.numpy

from examples.peer_to_peer import __main__ as example
from examples.peer_to_peer.kubo import Kubo
from interop.support.kubo_node import needs_kubo
from interop.support.programs import find_kubo
from swarmp2p.adapters.web3_contracts import open_contracts
from swarmp2p.dataplane.content.unixfs import cid, hash_file
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from tests.reader.blocks import ROOT, blocks_of

ROUND = re.compile(r"round (\d), led by (.*)\n +gossip +(\w+)\n +contract +(\w+)\n +ipfs cat .* mean (\d+)\n")


def spy(monkeypatch, owner, name, record):
    """Call `record` with the arguments of each call of a function, before the function itself."""
    original = getattr(owner, name)

    def wrapper(*arguments, **keywords):
        record(*arguments, **keywords)
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, wrapper)


def without_varying_parts(output):
    """Remove the address, which has a random port and key, and the leaders' names, which follow from random keys."""
    output = re.sub(r"/ip4/127\.0\.0\.1/\S+", "ADDRESS", output)
    return re.sub(r"(?<=led by ).*", lambda names: re.sub(r"\w+", "NAME", names[0]), output).strip()


@needs_kubo
def test_the_example_shows_discovery_leaders_gossip_the_contract_and_ipfs(tmp_path, monkeypatch, capsys):
    gossiped = set()
    sent_directly = set()
    swarms = []
    events = defaultdict(list)
    files = []

    def record_swarm(peers):
        """Check that each member was given only north's address, and has recorded its own for the others."""
        contracts = open_contracts(folders[-1] / "north")
        for peer in peers.values():
            account = contracts.web3.to_checksum_address(peer.address)
            assert peer.multiaddrs[0] in contracts.swarm.functions.addressesOf(account).call().decode().split()
        north = peers["north"].multiaddrs[0].rpartition("/")[2]
        swarms.append({peer.address.lower(): name for name, peer in peers.items()})
        for name in peers.keys() - {"north"}:
            manifest = tomllib.loads((folders[-1] / name / "swarm.toml").read_text())
            known = [*manifest["chain"]["rpc"], *manifest["network"]["bootstrap"]]
            assert {address.rpartition("/")[2] for address in known} == {north}

    def record_event(context, kind, round_=None, **data):
        events[len(folders) - 1, round_, kind].append(data)

    def cat(kubo, wanted):
        files.append(real_cat(kubo, wanted))
        return files[-1]

    folders = []
    real_cat = Kubo.cat
    monkeypatch.setattr(Kubo, "cat", cat)
    spy(monkeypatch, example, "run_swarm", lambda folder, *_: folders.append(folder))
    spy(monkeypatch, example, "wait_until_connected", record_swarm)
    spy(monkeypatch, Context, "emit", record_event)
    spy(monkeypatch, MessageDelivery, "gossip", lambda _, topic, data: gossiped.add((len(folders) - 1, topic)))
    spy(monkeypatch, MessageDelivery, "_send_to_member", lambda _, member, message: sent_directly.add(message.topic))

    example.main(str(find_kubo()))
    output = capsys.readouterr().out

    assert output.count("the subscriber found: east, north, south, west\n") == 2
    assert gossiped >= {(swarm, topic) for swarm in (0, 1) for topic in ("round", "models")}
    assert not sent_directly & {"round", "models"}

    rounds = ROUND.findall(output)
    assert [(number, len({*leaders.split(", ")}), mean) for number, leaders, _, _, mean in rounds] == [
        ("1", 1, "4"), ("2", 1, "6"), ("1", 4, "4"), ("2", 4, "6")
    ]  # fmt: skip
    for position, ((number, leaders, heard, recorded, mean), file) in enumerate(zip(rounds, files, strict=True)):
        swarm = position // example.ROUNDS
        merges = [data for data in events[swarm, int(number), "phase"] if data["phase"] == "merging"]
        assert {", ".join(swarms[swarm][address] for address in data["leaders"]) for data in merges} == {leaders}
        (tmp_path / "model").write_bytes(file)
        hashed = hash_file(tmp_path / "model")
        assert heard == recorded == str(cid(hashed.digest, hashed.size))
        assert (safetensors.numpy.load(file)["mean"] == int(mean)).all()

    (shown,) = (block.body for block in blocks_of(ROOT / "docs/tutorials/peer-to-peer.md") if "led by" in block.body)
    assert without_varying_parts(output) == without_varying_parts(shown)
