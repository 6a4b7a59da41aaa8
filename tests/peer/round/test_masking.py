"""Swarms whose members mask their updates for each other."""

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.audit.history_checks import audit_on_chain_history
from swarmp2p.control.audit.recompute import recompute_merged_models
from swarmp2p.control.audit.report import AuditReport
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import EnrolCall, NameKeyCall
from swarmp2p.core.contract_model import ContractModel
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.local_state import WeightsAwaitingMasking
from swarmp2p.core.mask_groups import masking_group_public_keys
from swarmp2p.core.messages import Invite
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.secure_aggregation import Declaration, PairwiseMask
from swarmp2p.peer.round.masking import (
    SecureAggregationMasker,
    draw_declaring_key,
    read_declarations,
    require_enough_owners_in_masking_group,
    require_own_declaration,
)
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm, run_all
from tests.core.builders import CONFIG, address, collecting, member
from tests.long_runs import long_cases
from tests.peer.round.merge_rules_support import NAMES, SEED, Drift, run, start
from tests.quick_swarm import open_quick_swarm

MASKED = "weighted_mean;wire=masked"


@pytest.mark.integration
async def test_masked_merge_matches_the_plain_merge(tmp_path: Path) -> None:
    results = {}
    for rule in ("weighted_mean", MASKED):
        folder = tmp_path / rule
        folder.mkdir()
        await run(folder, rule)
        results[rule] = load_file(folder / "head.safetensors")
    assert results[MASKED]["mean"] == pytest.approx(results["weighted_mean"]["mean"], abs=1e-6)
    assert np.abs(results[MASKED]["mean"]).max() > 1


KEEPING = replace(SHORT_TIMEOUT_PEER_SETTINGS, keep_rounds=20)


class SimulatedCrash(Exception):
    """Ends a peer as if its process had been killed."""


async def run_learner(swarm: MemorySwarm, name: str, dies_at: str = "", dies_in: int = 0) -> str:
    """Run a peer to completion, crashing and restarting it once at step `dies_at` (in round `dies_in`, if given)."""
    left = [dies_at] if dies_at else []

    def on_step(step: str, round_: int, rank: int | None) -> None:
        if step in left and dies_in in (0, round_):
            left.remove(step)
            raise SimulatedCrash

    while True:
        try:
            async with swarm.peer(name, Drift(len(name)), on_step=on_step) as peer:
                async for _ in peer.rounds():
                    pass
                return str(peer.head)
        except* SimulatedCrash:
            pass


@pytest.mark.integration
@pytest.mark.parametrize("step", ["mask", "attest", *long_cases(["submit", "claim", "finalize"])])
async def test_masked_swarm_survives_a_member_crash_at_any_step(tmp_path: Path, step: str) -> None:
    heads: dict[str, str] = {}
    async with open_quick_swarm(
        start(), NAMES, rounds=2, folder=tmp_path, seed=SEED, rule=MASKED, min_updates=3, grace=1
    ) as swarm:

        async def one(name: str) -> None:
            heads[name] = await run_learner(swarm, name, step if name == "carol" else "")

        with trio.fail_after(90):
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(one, name)
    assert set(heads) == set(NAMES)
    assert len(set(heads.values())) == 1


@pytest.mark.integration
async def test_update_masked_before_a_restart_is_merged(tmp_path: Path) -> None:
    async with open_quick_swarm(
        start(), NAMES, rounds=1, folder=tmp_path, seed=SEED, rule=MASKED, min_updates=3, grace=30
    ) as swarm:
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(run_learner, swarm, name, "submit" if name == "carol" else "", 2)
        view = swarm.chain.model.state()
    assert (view.merged_rounds, view.round) == (1, 2), "the round was aborted"


def test_masking_requires_enough_verified_owners() -> None:
    view, config = replace(collecting(4), closed=True), replace(CONFIG, min_updates=3, mask_group=1)
    roster = masking_group_public_keys(view, config, address(0))
    assert list(roster) == [address(index) for index in range(4)]
    require_enough_owners_in_masking_group(roster, {address(n): n for n in range(3)}, config)
    with pytest.raises(SwarmError, match="too few participants have a verified invitation to the swarm"):
        require_enough_owners_in_masking_group(roster, {address(n): n for n in (0, 1, 9)}, config)
    with pytest.raises(SwarmError, match="too few participants have a verified invitation to the swarm"):
        require_enough_owners_in_masking_group(
            roster, {address(0): 0, address(1): 1, address(2): 1}, config
        )  # two keys of one owner
    for wait_for in (0b11, 0b10111):  # too few, and one that is no member
        with pytest.raises(SwarmError, match="secure aggregation group for this round is invalid"):
            masking_group_public_keys(replace(view, wait_for=wait_for), config, address(0))


def test_members_mask_for_their_group() -> None:
    view, config = replace(collecting(7), closed=True), replace(CONFIG, min_updates=3, mask_group=3)
    groups = {tuple(masking_group_public_keys(view, config, address(index))) for index in range(7)}
    assert sorted(map(len, groups)) == [3, 4]
    assert len(set().union(*groups)) == 7


async def run_with_bad_masks(
    folder: Path, monkeypatch: pytest.MonkeyPatch, names: Sequence[str], rule: str
) -> tuple[View, AuditReport]:
    """Run two merges in which the last member uses wrong masks. Return the final state and the audit report."""
    right = SecureAggregationMasker._pair_mask
    spoiler: list[bytes] = []

    def wrong(self: SecureAggregationMasker, *arguments: Any) -> PairwiseMask:
        mask = right(self, *arguments)
        return PairwiseMask(bytes(32), mask.adds) if self._ctx.store.me in spoiler else mask

    monkeypatch.setattr(SecureAggregationMasker, "_pair_mask", wrong)
    patient = replace(KEEPING, leader_timeout=20, fetch_timeout=20)  # nobody dies here, but the machine may be busy
    async with open_quick_swarm(
        start(), names, rounds=2, folder=folder, seed=SEED, settings=patient, rule=rule, min_updates=3, grace=20
    ) as swarm:
        spoiler.append(swarm.keys[names[-1]].address)
        heads = []
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:

                async def one(name: str) -> None:
                    heads.append(await run_learner(swarm, name))

                for name in names:
                    nursery.start_soon(one, name)
        report = audit_on_chain_history(swarm.chain.evidence(), swarm.manifest)
        manifest, made_again = swarm.manifest, set()
        for store in swarm.stores.values():
            recompute_merged_models(report, store, manifest.config(), rule_from_id(manifest.rule), manifest.max_abs)
            assert report.passed, list(report.lines())
            made_again |= {each.round for each in report.rounds if each.content is not None and each.content.slices}
        assert made_again == {each.round for each in report.rounds}
        assert len(set(heads)) == 1
        return swarm.chain.model.state(), report


@pytest.mark.integration
async def test_wrong_masks_abort_a_round_and_the_swarm_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    view, report = await run_with_bad_masks(tmp_path, monkeypatch, NAMES, MASKED)
    assert len(report.rounds) == 2
    assert view.merged_rounds == 2 < view.round / 2, "a round was aborted"


@pytest.mark.integration
async def test_wrong_masks_exclude_only_the_affected_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rule = "coordinate_median;group=3;wire=masked"
    _, report = await run_with_bad_masks(tmp_path, monkeypatch, [*NAMES, "frank"], rule)
    first = report.rounds[0]
    assert (first.round, len(first.included)) == (2, 3), "the other group is merged at once"


@pytest.mark.integration
async def test_members_with_separate_node_keys_can_mask(tmp_path: Path) -> None:
    owners = {name: Key.from_seed(f"owner of {name}") for name in NAMES[1:]}
    async with open_quick_swarm(
        start(), NAMES, rounds=1, folder=tmp_path, rule=MASKED, min_updates=5, grace=30
    ) as swarm:
        model, domain, founder = swarm.chain.model, swarm.chain.domain, swarm.keys[NAMES[0]]
        for name, owner in owners.items():
            node = swarm.keys[name].address
            invite = Invite(owner.address, 0, 10, 2**39, 0, model.config.purpose, 2**39)
            signed = founder.sign(signing_digest(invite, domain, keccak256))
            for call, sent in (
                (partial(ContractModel.name_key, sender=owner.address, key=node, signer=node),
                 NameKeyCall(owner.address, node)),
                (partial(ContractModel.enrol, sender=owner.address, invite=invite, signers=[founder.address], addresses=b""),
                 EnrolCall(owner.address, invite, (signed,))),
            ):  # fmt: skip
                swarm.chain.transact(call, sent)
        with trio.fail_after(60):
            await run_all(swarm, {name: Drift(number) for number, name in enumerate(NAMES)})
        assert model.results[model.head_round].included.bit_count() == len(NAMES)


@pytest.mark.parametrize(
    "declaration", [Declaration(70, -127), Declaration(70, 0, needs_fractions=True), Declaration(70, 128)]
)
def test_the_key_with_which_a_member_joins_states_its_declaration(declaration) -> None:
    key = draw_declaring_key(declaration).public_key().public_bytes_raw()
    view = replace(collecting(), members=(replace(member(0), weight=70),))
    assert read_declarations(view, {member(0).address: key}) == {member(0).address: declaration}


@pytest.mark.parametrize(
    ("shown", "limit", "is_refused"), [(70, 99, False), (50, 50, False), (1, 99, True), (99, 99, True)]
)
def test_a_member_masks_only_with_the_weight_that_it_has_sent(shown, limit, is_refused) -> None:
    me = replace(member(0), weight=shown, max_weight=limit)
    view = replace(collecting(), members=(me,))
    declarations = read_declarations(view, {me.address: bytes(32)})
    with pytest.raises(SwarmError, match="has joined with 70") if is_refused else nullcontext():
        require_own_declaration(view, me.address, declarations, WeightsAwaitingMasking(view.head, bytes(32), 70, True))
