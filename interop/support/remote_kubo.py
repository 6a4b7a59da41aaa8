"""A peer and a Kubo that are not on one local network: `unshare --net`, run by interop/dataplane/test_bitswap_kubo.py.

python -m interop.support.remote_kubo ADDRESS FOLDER
"""

import sys
from pathlib import Path

import trio

from interop.support.kubo_node import KuboNode
from swarmp2p.common.identity import Key
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.peer.connections.ipfs import run_bitswap_service


async def main(address: str, folder: Path) -> None:
    """Print how `ipfs get` ends after `ipfs swarm connect`, and after `ipfs swarm peering add`."""
    node, store = KuboNode(folder / "repo"), EmbeddedStore(folder / "content")
    model = store.put(b"a merged model")
    node.configure("Addresses.Swarm", [f"/ip4/{address}/tcp/0"])
    node.start()

    def fetch(multiaddr: str) -> None:
        for way in ("connect", "peering add"):
            node("swarm", *way.split(), multiaddr)
            try:
                node("cat", "--timeout=5s", str(cid(model.digest, model.size)))
                print(f"{way}: got it")
            except AssertionError as error:
                print(f"{way}: {str(error).rpartition(': ')[2].strip()}")

    try:
        async with open_host(Key.generate().secret, [f"/ip4/{address}/tcp/0"]) as host:
            host.set_members(frozenset({host.address}))
            async with run_bitswap_service(host, store, max_ipfs_peers=1, public=lambda: {model.digest}):
                await trio.to_thread.run_sync(fetch, host.multiaddrs()[0])
    finally:
        node.stop()
        store.close()


if __name__ == "__main__":
    trio.run(main, sys.argv[1], Path(sys.argv[2]))
