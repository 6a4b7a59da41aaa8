"""A secure aggregation scenario with a worst-case adversary against one member, alice.

The adversary has two colluders (the most that the swarm tolerates), alice's chain node, and a copy of her home from
right after each time that she masks an update.

    rounds 1, 2   alice's node first shows her members that do not exist. Erin masks and withholds her file: aborted
    rounds 3, 4   erin comes back with another node key. Alice's process crashes after masking and restarts: merged
    rounds 5, 6   alice's node shows her another roster of real members, so that she masks for these: aborted
    rounds 7, 8   merged
    rounds 9, 10  merged without bob, who has finished
"""

import contextlib
import pickle
import shutil
import sqlite3
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from safetensors.numpy import load

from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.core.actions import MaskDraft
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.contract_events import Enrolled, NameKeyCall, SwarmContractEvent, UnseenCall
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.mask_groups import masking_group_public_keys
from swarmp2p.core.types import Address, Digest, Phase, bitmap_of
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.ml.merge.masked_grid import MaskedGridCodec
from swarmp2p.ml.merge.secure_aggregation import Declaration
from swarmp2p.peer.round.masking import SecureAggregationMasker, draw_declaring_key
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS
from swarmp2p.testing.memory_swarm import MemorySwarm
from tests.peer.virtual_clock import run_on_exact_time, use_virtual_time
from tests.quick_swarm import open_quick_swarm

VICTIM, *OTHERS = HONEST = ("alice", "bob", "carol")
FINISHES = "bob"
WITHHOLDS, AGAIN = "erin", "erin, with another key"
COLLUDERS = ("dave", WITHHOLDS, AGAIN)
SIZE = 4096
"""Elements of the model. It is a vector, so updates always have fractions."""
RULE = "weighted_mean;codec=masked;mask_bits=16"
SETTINGS = {"f": 2, "min_updates": 4, "grace": 10, "collect_timeout": 12, "settings": LOCAL_SETTINGS}
MADE_UP = (200, 201)


@dataclass(frozen=True)
class Masked:
    """One member's masked update in one round, with the secrets behind it."""

    round: int
    account: Address
    file: bytes
    roster: Mapping[Address, Digest]
    """The members of the masking group and their public mask keys."""
    draft_key: X25519PrivateKey
    weights: bytes
    """The unmasked weights."""
    steps: np.ndarray
    """The update's steps and their fractions before masking, as int16."""
    declared: bytes
    """The weights that the member was shown for its group, on which the masks depend."""


@dataclass
class Held:
    """Everything recorded during the run."""

    keys: dict[str, Key] = field(default_factory=dict)
    masked: list[Masked] = field(default_factory=list)
    homes: list[Path] = field(default_factory=list)
    """Copies of the victim's home, one per masked update."""
    refused: list[str] = field(default_factory=list)
    """Why the victim did not mask."""
    made_up: X25519PrivateKey = field(default_factory=lambda: draw_declaring_key(Declaration(1, 0)))
    """The mask key that the victim is shown for fake or absent members. A huge exponent would round its update to 0."""
    chain: bytes = b""
    evidence: SwarmStateAndHistory = None  # type: ignore[assignment]

    def of(self, names: Collection[str]) -> list[Masked]:
        """Updates of these members."""
        accounts = {self.keys[name].address for name in names if name in self.keys}
        return [each for each in self.masked if each.account in accounts]


class Walker:
    """A random-walk learner, so that all updates differ."""

    def __init__(self, number: int, intervals: int) -> None:
        self.chance, self.weights, self.left = np.random.default_rng(number), np.zeros(SIZE, np.float32), intervals

    @property
    def finished(self) -> bool:
        return self.left == 0

    def train(self, interval: int) -> None:
        self.left -= 1
        self.weights = self.weights + self.chance.normal(0, 0.1, SIZE).astype(np.float32)

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> Mapping[str, Any]:
        return {"way": self.weights}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.weights = weights["way"]


Lie: TypeAlias = Callable[["LyingNode", View], View]


class LyingNode:
    """Shows the victim another roster of some closed rounds, until it has masked for it or has refused to."""

    def __init__(self, held: Held) -> None:
        self._held, self._public = held, held.made_up.public_key().public_bytes_raw()
        self._nobody = {index: Key.generate() for index in MADE_UP}
        self._lies: list[Lie | None] = [LyingNode._made_up, None, LyingNode._others]
        self._round = 0
        self._shown: tuple[View | None, View | None] = None, None

    def deceive(self, patched: pytest.MonkeyPatch) -> None:
        """Intercept the victim's contract reads."""

        def changed(name: str, change: Callable[[Any], Any]) -> None:
            right: Callable[..., Awaitable[Any]] = getattr(InMemorySwarmContractClient, name)

            async def read(contract: InMemorySwarmContractClient, *args: Any) -> Any:
                answer = await right(contract, *args)
                return change(answer) if contract.account == self._held.keys[VICTIM].address else answer

            patched.setattr(InMemorySwarmContractClient, name, read)

        async def wait_for_change(contract: InMemorySwarmContractClient, seen: View | None, timeout: float) -> View:
            with trio.move_on_after(timeout):
                while await contract.state() == seen:
                    with trio.move_on_after(1):  # A lie can end without a new block.
                        await contract._chain.wait_for_block()
            return await contract.state()

        patched.setattr(InMemorySwarmContractClient, "wait_for_change", wait_for_change)
        changed("state", self._view)
        changed("addresses", self._addresses)
        changed("enrolments", self._enrolments)

    def tell_the_truth(self) -> None:
        """Stop lying until the next closed round."""
        self._lies[:1] = [None]

    def _view(self, view: View) -> View:
        if not view.closed or view.phase is not Phase.COLLECTING or not self._lies:
            return view
        if view.round != self._round:
            self._lies, self._round = self._lies[1:] if self._round else self._lies, view.round
        if not self._lies or self._lies[0] is None:
            return view
        seen, shown = self._shown
        if shown is None or seen is not view:
            shown = self._lies[0](self, view)
            self._shown = view, shown
        return shown

    def _joined(self, view: View, names: Collection[str]) -> list[Member]:
        """These members, with the node's key where the colluders have none in this round."""
        shown = []
        for name in names:
            member = view.member(self._held.keys[name].address)
            if member is not None and member.status.enrolled:
                there = view.wait_for >> member.index & 1
                shown.append(member if there else replace(member, mask_key=self._public))
        return shown

    def _made_up(self, view: View) -> View:
        like, *_ = view.members
        nobody = [
            replace(like, index=index, address=key.address, owner=key.address, mask_key=self._public)
            for index, key in self._nobody.items()
        ]
        return self._show(view, [*self._joined(view, [VICTIM, *COLLUDERS[:2]]), *nobody])

    def _others(self, view: View) -> View:
        return self._show(view, self._joined(view, [VICTIM, FINISHES, "dave", AGAIN]))

    def _show(self, view: View, roster: list[Member]) -> View:
        there = {member.index: member for member in (*view.members, *roster)}
        members = tuple(there[index] for index in sorted(there))
        return replace(view, wait_for=bitmap_of(member.index for member in roster), members=members)

    def _addresses(self, known: dict[Address, tuple[str, ...]]) -> dict[Address, tuple[str, ...]]:
        return known | {key.address: (f"/ip4/127.0.0.1/tcp/1/p2p/{key.peer_id}",) for key in self._nobody.values()}

    def _enrolments(self, records: tuple[SwarmContractEvent, ...]) -> tuple[SwarmContractEvent, ...]:
        """Add fake enrollments that claim to come through another contract, so that no transaction shows them."""
        nobody = (Enrolled(key.address, index, 10, 2**39, call=UnseenCall()) for index, key in self._nobody.items())
        return *records, *nobody


class SimulatedCrash(Exception):
    """Ends a peer as if its process had died."""


def contents(folder: Path) -> bytes:
    """Concatenate all files and database blobs. Blobs are queried because SQLite splits long ones across pages."""
    found = [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
    for path in folder.rglob("*.sqlite"):
        with contextlib.closing(sqlite3.connect(path)) as db:
            for (table,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
                rows = db.execute(f"SELECT * FROM {table}")
                found += [value for row in rows for value in row if isinstance(value, bytes)]
    return b"\0".join(found)


def recording_write(unmasked):
    """Wrap `MaskedGridCodec.write` to record, for each file, its integers without masks and the group's weights."""
    right = MaskedGridCodec.write

    def write(codec, trained, head, out, own, group, masks):
        right(codec, trained, head, out, own, group)
        steps = np.concatenate([values for _, values in sorted(load(out.read_bytes()).items()) if values.size == SIZE])
        right(codec, trained, head, out, own, group, masks)
        unmasked[out.read_bytes()] = steps.view(np.int16), b"".join(each.weight.to_bytes(4) for each in group)

    return write


def recording_mask(held: Held, folder: Path, node: LyingNode, unmasked) -> Any:
    """Wrap `SecureAggregationMasker.mask` to record its inputs and outputs."""
    right = SecureAggregationMasker.mask

    async def mask(self: SecureAggregationMasker, action: MaskDraft) -> None:
        kept, ctx = self._held_draft, self._ctx
        assert kept is not None
        weights = kept.weights.read()
        is_victim, roster = (
            ctx.store.me == held.keys[VICTIM].address,
            masking_group_public_keys(ctx.view, ctx.config, ctx.store.me),
        )
        try:
            await right(self, action)
        except SwarmError as error:
            assert is_victim
            held.refused.append(str(error))
            kept.weights.seek(0)
            node.tell_the_truth()
            raise
        assert ctx.store.update is not None
        file = ctx.content.path(ctx.store.update.digest).read_bytes()
        held.masked.append(Masked(action.round, ctx.store.me, file, roster, kept.key, weights, *unmasked[file]))
        if is_victim:
            node.tell_the_truth()
            held.homes.append(folder / f"stolen{action.round}")
            shutil.copytree(ctx.site.home.path, held.homes[-1], copy_function=copy)

    def copy(source: str, to: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # the swarm runs on
            shutil.copy(source, to)

    return mask


async def run(swarm: MemorySwarm, held: Held) -> None:
    """Run all members until the swarm stops."""
    ends = {WITHHOLDS: 1, VICTIM: 2}
    """Each of these members crashes after masking this many updates, before it submits the last one."""

    async def run_learner(name: str, learner: Walker, **options: Any) -> None:
        def on_step(step: str, _round: int, _rank: int | None) -> None:
            if step == "submit" and len(held.of([name])) == ends.get(name):
                del ends[name]
                raise SimulatedCrash

        async with swarm.peer(name, learner, on_step=on_step, **options) as peer:
            async for _ in peer.rounds():
                pass

    async def come_back(name: str, learner: Walker) -> None:
        try:
            await run_learner(name, learner)
        except* SimulatedCrash:
            pass
        else:
            return
        if name == WITHHOLDS:
            rotate_node_key(swarm, held)
            name = AGAIN
        await run_learner(name, learner, invitation=None)

    with trio.fail_after(300):
        async with trio.open_nursery() as nursery:
            for number, name in enumerate((*HONEST, *COLLUDERS[:2])):
                nursery.start_soon(come_back, name, Walker(number, 4 if name == FINISHES else 1000))


def rotate_node_key(swarm: MemorySwarm, held: Held) -> None:
    """Register a new node key, in a new home, for the member that withheld its update."""
    owner = held.keys[WITHHOLDS].address
    held.keys[AGAIN] = Key.from_seed(AGAIN)
    save_key(held.keys[AGAIN], swarm.folder / AGAIN / KEY_FILE)
    key = held.keys[AGAIN].address
    swarm.chain.transact(lambda model: model.name_key(owner, key, key), NameKeyCall(owner, key))


def live_through_it(folder: Path) -> Held:
    """Run the scenario on the virtual clock, and return what was recorded."""
    held = Held()
    node = LyingNode(held)
    clock = trio.testing.MockClock(autojump_threshold=0)

    async def found_and_run() -> None:
        weights = {"way": np.zeros(SIZE, np.float32)}
        names = [*HONEST, *COLLUDERS[:2]]
        async with open_quick_swarm(
            weights, names, rounds=3, folder=folder, rule=RULE, content=EmbeddedStore, **SETTINGS
        ) as swarm:
            swarm.keys = held.keys = dict(swarm.keys)
            for name in [*swarm.stores]:  # The homes must hold the content, as they do on a real machine.
                swarm.stores.pop(name).close()
            await run(swarm, held)
            held.evidence = swarm.chain.evidence()
            held.chain = pickle.dumps((swarm.chain.records, swarm.chain.model.events, swarm.chain.model.addresses))

    with pytest.MonkeyPatch.context() as patched:
        use_virtual_time(clock, patched)
        node.deceive(patched)
        unmasked = {}
        patched.setattr(MaskedGridCodec, "write", recording_write(unmasked))
        patched.setattr(SecureAggregationMasker, "mask", recording_mask(held, folder, node, unmasked))
        run_on_exact_time(found_and_run, clock)
    return held
