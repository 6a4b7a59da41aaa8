"""`start_from` passes on the terms that were chosen, and derives the others anew."""

from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import save_file

from swarmp2p import ConfigError
from swarmp2p.common.identity import Key
from swarmp2p.control.admin.founding import complete_draft_manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Entry
from swarmp2p.peer.hosting.keywords import DraftWithDefaults
from swarmp2p.peer.hosting.stated_settings import record_stated_settings
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft

FOUNDER = Key.from_seed("founder")
MASKED = "weighted_mean;codec=masked"


@pytest.fixture
def found(tmp_path):
    """Return the terms of the last of several experiments, each of which starts from the one before."""
    save_file({"w": np.zeros(4, np.float32)}, model := tmp_path / "model.safetensors")

    def found(*experiments, by_0_5_0=False, trainers=0):
        terms = roster = None
        for index, arguments in enumerate(experiments):
            stated = SwarmDraft(arguments)
            if terms is not None:
                stated.inherit_from(terms, roster, trainers)
            terms = replace(complete_draft_manifest(stated.build(FOUNDER.address), model), contract=bytes([index]) * 20)
            fact = record_stated_settings(stated.draft, terms.contract)
            roster = Roster([] if by_0_5_0 else [Entry.sign(fact, FOUNDER)])
        return replace(terms, contract=b"")

    return found


@pytest.mark.parametrize("by_0_5_0", [False, True])
@pytest.mark.parametrize(
    ("trial", "production"),
    [
        ({"members": 1, "rounds": 1}, {"members": 10, "rounds": None}),
        ({"members": 10, "rounds": None}, {"members": 2, "rounds": 5}),
        ({"members": 3, "every": 3600, "name": "presses", "sync_interval": 7}, {"members": 20}),
        ({"members": 3, "grace": 77, "epsilon": 4.0, "metric": "loss", "patience": 3}, {"rounds": None}),
        ({"members": 5, "colluders": 3, "min_updates": 5, "rule": MASKED}, {"members": 9}),
        ({"members": 5, "rule": "krum", "min_updates": 5}, {"rounds": 9}),
    ],
)
def test_the_terms_are_those_of_a_new_swarm_with_all_stated_settings(found, trial, production, by_0_5_0):
    assert found(trial, production, by_0_5_0=by_0_5_0) == found(trial | production)


@pytest.mark.parametrize("by_0_5_0", [False, True])
@pytest.mark.parametrize(
    ("rounds", "trainers", "members"), [(3, 1, 2), (3, 2, 2), (3, 10, 10), (None, 3, 2), (None, 10, 6)]
)
def test_a_trial_that_has_grown_gets_the_protections_of_its_new_size(found, rounds, trainers, members, by_0_5_0):
    terms = found({"members": 2, "rounds": 1}, {"rounds": rounds}, trainers=trainers, by_0_5_0=by_0_5_0)
    assert terms == found({"members": members, "rounds": rounds})


def test_a_stated_setting_outlasts_several_experiments_even_if_it_was_the_default(found):
    terms = found({"members": 20, "colluders": 3, "codec": "int8"}, {"rule": "fedadam"}, {"members": 5})
    assert terms == found({"members": 5, "colluders": 3, "codec": "int8", "rule": "fedadam"})


def test_another_metric_drops_the_target_and_the_direction(found):
    terms = found({"members": 2, "metric": "auc", "target": 0.9, "maximize": True}, {"metric": "loss"})
    assert (terms.metric.target, terms.metric.maximize) == (None, False)


def test_an_adapters_choice_stays_without_that_adapter(found):
    draft = DraftWithDefaults(None, {"metric": {"name": "val_loss"}, "sync_interval": 1})
    terms = found({"members": 2, "draft": draft}, {})
    assert (terms.metric.name, terms.metric.maximize, terms.sync_interval) == ("val_loss", False, 1)


@pytest.mark.integration
def test_a_protection_is_dropped_only_by_name(found):
    with pytest.raises(ConfigError, match="passed on colluders=2"):
        found({"members": 5, "colluders": 2}, {"members": 2})
    with pytest.raises(ConfigError, match="secure aggregation"):
        found({"members": 3, "rule": MASKED}, {"rule": "fedadam"})
    assert found({"members": 5, "colluders": 2}, {"members": 2, "colluders": 1}).f == 1
    assert found({"members": 3, "rule": MASKED}, {"rule": "fedadam;codec=masked"}).masked
    assert not found({"members": 3, "rule": MASKED}, {"rule": "fedadam", "codec": "plain"}).masked
