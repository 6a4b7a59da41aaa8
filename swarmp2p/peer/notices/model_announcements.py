"""Announcements of merged models on GossipSub (docs/reference/protocol/network.md, "Model announcements").

An announcement is an untrusted hint. It makes a peer poll the chain, and is reported only once the contract confirms it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import trio

from swarmp2p import timeouts
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import NO_ADDRESS, Address, Phase
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.dataplane.network.messages import decode_model_announcement, encode_model_announcement
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.state.jobs import Jobs
from swarmp2p.peer.state.peer_state import PeerState

MERGED_MODELS_TOPIC = "models"
MAX_TRACKED_MODELS = 64
"""The number of recent merged models with which announcements are compared."""
FINAL_MODEL_ANNOUNCERS = 4
"""The number of members that announce the final model without waiting for their turn, before which they might exit."""


@dataclass(frozen=True, slots=True)
class _MergedModel:
    """A model that the contract has recorded. `settled` is set once this peer no longer needs to announce it."""

    cid: str
    settled: trio.Event = field(default_factory=trio.Event)


class ModelAnnouncer:
    """The service that gossips the CID of each merged model, and polls the chain when another member does.

    `emit` sends an event to the application.
    """

    def __init__(
        self,
        peer: PeerState,
        delivery: MessageDelivery,
        jobs: Jobs,
        poll_chain: Callable[[], None],
        emit: Callable[..., None],
    ) -> None:
        self._peer = peer
        self._jobs = jobs
        self._poll_chain = poll_chain
        self.emit = emit
        self._delivery = delivery
        self._merged_rounds = peer.view.merged_rounds
        self._models: dict[int, _MergedModel] = {}
        self._unconfirmed: dict[Address, tuple[int, str]] = {}
        """Each author's latest announcement that was ahead of this peer's view of the chain."""
        self._polled_in_round: dict[Address, int] = {}

    async def run(self) -> None:
        """Receive announcements until cancelled."""
        await self._delivery.subscribe(MERGED_MODELS_TOPIC, self._is_valid, self._on_announcement)

    def refresh(self, leaders_by_round: Mapping[int, Sequence[Address]]) -> None:
        """Take this member's turn to announce the head, if that has just been merged."""
        peer = self._peer
        view = peer.view
        if view.merged_rounds > self._merged_rounds:
            leader = (leaders_by_round.get(view.head_round) or (NO_ADDRESS,))[0]
            model = self._track(view.head_round, cid_text(view.head, peer.config.size))
            self._jobs.start(self._announce, view.head_round, model, leader)
        self._merged_rounds = view.merged_rounds

    def _track(self, round_: int, cid: str) -> _MergedModel:
        model = self._models[round_] = _MergedModel(cid)
        if len(self._models) > MAX_TRACKED_MODELS:
            self._models.pop(min(self._models)).settled.set()
        for author, announcement in self._unconfirmed.items():
            self._confirm(author, *announcement)
        return model

    async def _announce(self, round_: int, model: _MergedModel, leader: Address) -> None:
        """Announce a model unless another member does so first. The leader may have crashed, or be a minimal client."""
        peer = self._peer
        line = [leader, *(member.address for member in peer.view.members if member.address != leader)]
        if peer.store.me not in line:
            return
        turn = line.index(peer.store.me)
        if peer.view.phase is Phase.STOPPED and turn < FINAL_MODEL_ANNOUNCERS:
            turn = 0
        with trio.move_on_after(turn * timeouts.adapt(timeouts.MESSAGE)):
            await model.settled.wait()
        if not model.settled.is_set():
            await self._delivery.gossip(MERGED_MODELS_TOPIC, encode_model_announcement(round_, model.cid))

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            round_, cid = decode_model_announcement(data)
        except MessageRefused:
            return False
        view = self._peer.view
        model = self._models.get(round_)
        return view.member(author) is not None and (round_ >= view.head_round if model is None else model.cid == cid)

    def _on_announcement(self, author: Address, data: bytes) -> None:
        round_, cid = decode_model_announcement(data)
        if round_ in self._models:
            self._confirm(author, round_, cid)
            return
        self._unconfirmed[author] = (round_, cid)
        own_round = self._peer.view.round
        if round_ >= own_round and self._polled_in_round.get(author) != own_round:
            self._polled_in_round[author] = own_round
            self._poll_chain()

    def _confirm(self, author: Address, round_: int, cid: str) -> None:
        model = self._models.get(round_)
        if model is not None and model.cid == cid and not model.settled.is_set():
            model.settled.set()
            self.emit("announced", round_, cid=cid, author=f"0x{author.hex()}")
