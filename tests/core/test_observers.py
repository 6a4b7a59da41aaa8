"""Observers follow the swarm, but do not train and their signatures do not count."""

from dataclasses import replace

import pytest

from swarmp2p.core.actions import TRAINING_ACTIONS, Apply, FetchFile, Keep, Merge, SendAdvance, SendReport, Sign
from swarmp2p.core.chain_view import View, place_among_trainers
from swarmp2p.core.local_state import ModelValidationReport
from swarmp2p.core.messages import Invite
from swarmp2p.core.types import NO_DIGEST, Phase, Status, ValidationReportFlag
from tests.core.builders import (
    HEAD,
    T0,
    a_store,
    address,
    claim,
    collecting,
    in_round,
    member,
    merging,
    of,
    own_update,
    stopped,
    wanted,
)
from tests.core.contract_model_support import FAR, MEMBERS, STRANGER, refused, swarm


def observed(view: View) -> View:
    """Member 0 observes."""
    others = ~1
    members = (member(0, status=Status.IDLE, max_weight=0, last_round=0), *(member(i) for i in range(1, 4)))
    return replace(
        view, members=members, active=view.active & others, voters=view.voters & others, wait_for=view.wait_for & others,
        submitted=view.submitted & others, roster=view.roster & others,
    )  # fmt: skip


def test_observers_take_no_place_and_a_leaving_trainer_moves_none() -> None:
    members = [member(index, max_weight=0 if index in (0, 2) else 10) for index in range(5)]
    assert [place_among_trainers(members, index) for index in (1, 3, 4)] == [0, 1, 2]
    del members[1]
    assert [place_among_trainers(members, index) for index in (3, 4)] == [1, 2]


@pytest.mark.parametrize("phase", list(Phase))
def test_observer_applies_models_but_submits_nothing(phase: Phase) -> None:
    view = observed({Phase.COLLECTING: collecting(), Phase.MERGING: merging(), Phase.STOPPED: stopped()}[phase])
    report = ModelValidationReport(HEAD, 1, ValidationReportFlag.HAS_REPORT)
    actions = wanted(view, a_store(update=own_update(), report=report))
    assert not [each for each in actions if isinstance(each, (*TRAINING_ACTIONS, Merge, Sign, SendReport))]
    assert of(Keep, actions)
    actions = wanted(view, a_store(applied=None, held=set()))
    assert of(FetchFile, actions)
    assert of(Apply, wanted(view, a_store(applied=None)))


def test_observer_advances_an_overdue_round() -> None:
    late = observed(replace(collecting(), seal_at=int(T0), count=3))
    assert of(SendAdvance, wanted(late, a_store(), T0 + 1000))


def test_observer_signatures_do_not_count() -> None:
    view, store = observed(merging()), a_store(1)
    current = in_round(view, store)
    current.signed = {address(i): {("claim", 0, 0): claim(i, 0)} for i in range(2)}
    wanted(view, store)
    assert current.uncounted == {address(0)}


def test_contract_versions_1_and_2_reject_observers() -> None:
    for version in (1, 2):
        model = swarm(contracts=version)
        with refused("BadWeight"):
            model.enrol(STRANGER, Invite(STRANGER, 0, 0, FAR, 0, NO_DIGEST, FAR), MEMBERS[:1], b"")
