"""Speculative training from a merged model that is not final yet."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p.control.chain.interface import Receipt
from swarmp2p.core.contract_model import ContractModel
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, NO_DIGEST, Digest, ValidationReportFlag, VoteKind
from swarmp2p.peer.round.residual import CompressionResidualStore
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm
from tests.long_runs import long_cases
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

SEED = 20_261_218
NAMES = ("alice", "bob", "carol")
ROUNDS = 4
MEDDLED = 2
"""The round that is aborted or rolled back."""
PLAIN = replace(SHORT_TIMEOUT_PEER_SETTINGS, keep_rounds=ROUNDS)
"""Retains old models, so that a rollback is possible."""
SPECULATIVE = replace(PLAIN, speculative=True)


@dataclass
class Run:
    """The outcome of a swarm run."""

    models: list[Digest]
    submissions: set[tuple[Any, ...]]
    """(round, account, digest, metric, flags) of each."""
    trained: int
    """Intervals of all members."""
    early: set[int] = field(default_factory=set)
    """Rounds whose updates all members had trained before the round before was over."""


class Counting(Average):
    """Counts its intervals."""

    trained = 0

    def train(self, interval: int) -> None:
        super().train(interval)
        self.trained += 1


def abort(model: ContractModel) -> None:
    signers = [(0, member.address) for member in model.state().members]
    model.finalize(signers[0][1], MEDDLED, 0, NO_DIGEST, (), signers)


def roll_back(model: ContractModel) -> None:
    voters = [member.address for member in model.state().members]
    model.execute(voters[0], Vote(VoteKind.ROLLBACK, NO_ADDRESS, 0, model.ballot, 2**40 - 1), voters)


@dataclass
class Rounds:
    """Tracks progress, and delays finalization until all members have trained the next interval."""

    swarm: MemorySwarm
    speculative: bool
    meddle: Callable[[ContractModel], None] | None
    steps: trio.Condition = field(default_factory=trio.Condition)
    published: set[tuple[str, int]] = field(default_factory=set)
    told: set[int] = field(default_factory=set)
    early: set[int] = field(default_factory=set)

    async def hold_back(self, round_: int) -> None:
        """Called before a round's finalize."""
        model = self.swarm.chain.model
        if self.speculative and model.merged_rounds + 1 < ROUNDS and (self.meddle is None or round_ <= MEDDLED):
            async with self.steps:
                while not {(name, round_ + 1) for name in NAMES} <= self.published:
                    await self.steps.wait()
            if model.round == round_:
                assert round_ not in self.told
                self.early.add(round_ + 1)
        if self.meddle is not None and model.round == round_ == MEDDLED:
            self.swarm.chain.transact(self.meddle)

    async def run_learner(self, name: str, learner: Counting, nursery: trio.Nursery) -> None:
        async def tell() -> None:
            async with self.steps:
                self.steps.notify_all()

        def step(what: str, round_: int, _: int | None) -> None:
            if what == "publish":
                self.published.add((name, round_))
                nursery.start_soon(tell)

        async with self.swarm.peer(name, learner, on_step=step) as peer:
            async for round_ in peer.rounds():
                assert self.swarm.chain.model.results[round_.number].merged == bytes(round_.merged.raw_digest)
                self.told.add(round_.number)


async def run(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    speculative: bool,
    meddle: Callable[[ContractModel], None] | None = None,
    rule: str = "weighted_mean",
) -> Run:
    """A whole swarm. Where peers speculate, no round is over before all have trained the next interval.

    Args:
        meddle: ends round MEDDLED instead of its merge.
    """
    learners = {name: Counting(float(number)) for number, name in enumerate(NAMES, 1)}
    start, settings, finalize = (
        {"mean": np.zeros(3, np.float32)},
        SPECULATIVE if speculative else PLAIN,
        InMemorySwarmContractClient.finalize,
    )
    async with open_quick_swarm(
        start, NAMES, rounds=ROUNDS, folder=folder, seed=SEED, settings=settings, grace=60, rule=rule
    ) as swarm:
        rounds = Rounds(swarm, speculative, meddle)

        async def held_back(control: InMemorySwarmContractClient, round_: int, *arguments: Any) -> Receipt:
            await rounds.hold_back(round_)
            return await finalize(control, round_, *arguments)

        monkeypatch.setattr(InMemorySwarmContractClient, "finalize", held_back)
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name, learner in learners.items():
                    nursery.start_soon(rounds.run_learner, name, learner, nursery)
        return outcome(swarm, learners, rounds.early)


def outcome(swarm: MemorySwarm, learners: dict[str, Counting], early: set[int]) -> Run:
    model = swarm.chain.model
    submissions = {
        (round_, account, digest, metric, flags)
        for round_, account, _, digest, _, metric, flags in (e.args for e in model.events if e.name == "Updated")
    }
    models = [result.merged for _, result in sorted(model.results.items())]
    return Run(models, submissions, sum(learner.trained for learner in learners.values()), early)


@pytest.mark.integration
@pytest.mark.parametrize("rule", ["weighted_mean;wire=int4", *long_cases(["weighted_mean"])])
async def test_the_next_interval_is_trained_before_the_round_is_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rule: str
) -> None:
    plain = await run(tmp_path / "plain", monkeypatch, speculative=False, rule=rule)
    ahead = await run(tmp_path / "ahead", monkeypatch, speculative=True, rule=rule)
    assert ahead.early == {2, 3, 4}
    assert ahead.models == plain.models
    assert ahead.submissions == plain.submissions
    assert ahead.trained == plain.trained == ROUNDS * len(NAMES)
    reported = {round_ for round_, *_, flags in ahead.submissions if flags & ValidationReportFlag.HAS_REPORT}
    assert reported == {2, 3, 4}


@pytest.mark.integration
@pytest.mark.parametrize("meddle", [abort, roll_back])
async def test_a_model_that_does_not_become_the_head_leaves_no_trace(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, meddle: Callable[[ContractModel], None]
) -> None:
    plain = await run(tmp_path / "plain", monkeypatch, speculative=False, meddle=meddle)
    ahead = await run(tmp_path / "ahead", monkeypatch, speculative=True, meddle=meddle)
    assert MEDDLED + 1 in ahead.early
    assert len(ahead.models) == ROUNDS
    assert ahead.models == plain.models
    assert ahead.submissions == plain.submissions


@pytest.mark.integration
async def test_speculation_is_rejected_with_elastic_averaging(tmp_path: Path) -> None:
    start, apply = {"mean": np.zeros(3, np.float32)}, "elastic;alpha=0.5"
    async with open_quick_swarm(
        start, NAMES[:2], rounds=1, folder=tmp_path, settings=SPECULATIVE, apply=apply
    ) as swarm:
        with pytest.raises(ConfigError, match="speculative") as caught:
            async with swarm.peer("alice", Counting(1.0)):
                pass
        assert "speculative = false" in caught.value.hint


def test_residual_of_a_discarded_speculative_update_is_rolled_back(tmp_path: Path) -> None:
    residual, head, lost = CompressionResidualStore(tmp_path), b"head", b"lost"

    def keep(text: str, ahead: Digest | None) -> None:
        left = tmp_path / "left"
        left.write_text(text)
        residual.commit(left, ahead)

    keep("first", None)
    keep("from a model ahead", lost)
    residual.resolve_speculation([head])
    assert residual.path.read_text() == "first"
    keep("from a model ahead", lost)
    residual.resolve_speculation([head, lost])  # it has become the head, or its parent
    assert residual.path.read_text() == "from a model ahead"
    residual.resolve_speculation([head])  # that is settled
    assert residual.path.exists()
    left = tmp_path / "left"
    assert residual.check_out(left, lost) == residual.path, "it counts again if that model does not become the head"
    assert residual.check_out(left, None) == left
    assert left.read_text() == "from a model ahead"
    assert residual.check_out(left, None) is None
