"""An owner signs with its own key, and its node broadcasts the signature."""

from pathlib import Path

import pytest
import trio

from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.terms.document_store import BallotAndInvitationStore
from swarmp2p.core.types import StopReason, VoteKind
from swarmp2p.peer.votes import proposals
from swarmp2p.testing.memory_content import MemoryStore
from tests.peer.memory_swarm_support import learners
from tests.peer.votes.passing_on_support import Members, with_members

pytestmark = pytest.mark.integration


async def test_node_broadcasts_its_owners_signature(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "PROPOSAL_DIRECTORY_POLL_INTERVAL", 0.1)

    async def test(members: Members) -> None:
        swarm, owner, node = members.swarm, members.swarm.keys["bob"], Key.from_seed("node of bob")
        save_key(node, tmp_path / "node" / KEY_FILE)
        swarm.keys["node"], swarm.stores["node"] = node, MemoryStore()  # type: ignore[index]
        swarm.chain.transact(lambda model: model.name_key(owner.address, node.address, node.address))
        await members.gone["bob"].wait()
        async with swarm.peer("node", learners()["bob"]) as peer:
            ballot = await members.peers["alice"].propose(VoteKind.STOP)
            await members.until(lambda: any(peer.proposals()))
            # As `swarmp2p vote sign` does it, beside the running node.
            box = BallotAndInvitationStore(tmp_path / "node" / "papers")
            await trio.to_thread.run_sync(box.add, ballot.signed(owner, swarm.chain.domain))
            (id_,) = peer.proposals()
            carols = members.peers["carol"].proposals
            await members.until(lambda: id_ in carols() and len(carols()[id_].signatures) == 2)
            await members.all_sign(id_, "carol")
            await members.until(lambda: swarm.chain.model.stop_reason is StopReason.VOTE)

    await with_members(tmp_path, test)
