"""An archived chain of the sites' validators continues, and a new node verifies its blocks."""

import json
import shutil
from pathlib import Path

import pytest

from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain import run_validators
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.studies.documents import parse_document

ARCHIVES = sorted((Path(__file__).parents[1] / "released/validators").glob("*.tar.xz"))


@pytest.mark.needs("validator")
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
async def test_archived_chain_admits_a_third_site(archive, tmp_path, nursery):
    shutil.unpack_archive(archive, tmp_path, filter="data")
    choice = parse_document((tmp_path / "choice.json").read_bytes(), "c" * 64).body
    assert choice.genesis == NodeSettings.load(tmp_path / "site-1").genesis == (tmp_path / "genesis").read_text()
    block, network = json.loads((tmp_path / "block.json").read_text()), await nursery.start(run_validators, tmp_path, 3)
    async with RpcClient(network.urls[2:]) as rpc:
        assert (await rpc.call("eth_getBlockByNumber", block["number"], False))["hash"] == block["hash"]


def test_archived_departure_names_its_chain():
    departure = parse_document(ARCHIVES[0].with_name("departure.json").read_bytes(), "c" * 64)
    assert departure.body.kind == "chain-departure"
    assert departure.body.genesis.startswith(departure.author[2:])
