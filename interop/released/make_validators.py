"""Archive a chain of two sites, as the installed validator stores it. See README.md."""

import json
import tarfile
import tempfile
from pathlib import Path

import trio

from swarmp2p.common.home import key_of
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain import run_validators
from swarmp2p.control.validator.program import PROTOCOL
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.studies.documents import ChainChoice, sign_document


async def write_chain(folder):
    async with trio.open_nursery() as nursery:
        network = await nursery.start(run_validators, folder, 2)
        async with RpcClient(network.urls) as rpc:
            (folder / "block.json").write_text(json.dumps(await rpc.call("eth_getBlockByNumber", "latest", True)))
        nursery.cancel_scope.cancel()
    choice, home = ChainChoice(number=1, genesis=(folder / "genesis").read_text()), folder / "site-1"
    (folder / "choice.json").write_bytes(sign_document(choice, key_of(home), "c" * 64, 0))
    NodeSettings().with_genesis(choice.genesis).save(home)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        trio.run(write_chain, Path(temporary))
        with tarfile.open(Path(__file__).with_name("validators") / f"{PROTOCOL}.tar.xz", "x:xz") as archive:
            archive.add(
                temporary, ".", filter=lambda file: None if file.name.endswith(("LOG", "validator.log")) else file
            )
