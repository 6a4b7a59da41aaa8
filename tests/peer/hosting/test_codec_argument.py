"""The argument `codec` of `SwarmPeer.create`."""

import re

import numpy as np
import pytest

from interop.released.make_objects import RELEASED
from swarmp2p import SwarmPeer
from swarmp2p.control.admin.founding import complete_draft_manifest, require_current_recipes
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.codec_choice import CODEC_NAMES
from swarmp2p.ml.merge.registry import require_current_rule, rule_from_draft
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from tests.peer.virtual_swarm import draft_of


def rule_of(**arguments):
    return rule_from_draft(draft_of(**arguments).rule).id


def test_the_default_is_lossless():
    assert rule_of() == rule_of(codec=None) == rule_of(codec="plain") == "weighted_mean/1"


@pytest.mark.parametrize("codec", CODEC_NAMES)
def test_codec_equals_the_rules_parameter(codec):
    assert rule_of(codec=codec) == rule_of(rule=f"weighted_mean;wire={codec}")


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("trimmed_mean; beta=0.2;", "trimmed_mean;beta=0.2;wire=int8"),
        ("fedavg;codec=int8", "weighted_mean;wire=int8"),
        ("weighted_mean/1", "weighted_mean;wire=int8"),
        ("weighted_mean/1;down=plain", "weighted_mean;down=plain;wire=int8"),
        ("weighted_mean/1;wire=int8.2", "weighted_mean/1;wire=int8.2"),
    ],
)
def test_codec_combines_with_a_rule_or_a_draft(rule, expected):
    assert rule_of(codec="int8", rule=rule) == rule_from_draft(expected).id
    assert rule_of(codec="int8", draft={"merge": {"rule": rule}}) == rule_from_draft(expected).id


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"codec": "zip"}, "`codec`: 'zip' is not a codec.*plain, bf16, f16, int8, int4, sparse, topk"),
        ({"codec": 8}, "`codec`: 8 is not a codec"),
        ({"codec": "masked"}, "For secure aggregation, pass rule="),
        ({"codec": "plain", "rule": "fedavg;codec=int4"}, "`rule` selects the codec int4.*The codecs are"),
        ({"codec": "int8", "draft": {"merge": {"rule": "krum;wire=f16"}}}, "`merge.rule` in the draft selects"),
        ({"codec": "int8", "rule": "weighted_mean;wire=masked"}, "`rule` enables secure aggregation"),
    ],
)
def test_an_unknown_or_contradicting_codec_is_refused(arguments, message):
    with pytest.raises(ConfigError, match=f"(?s){message}"):
        SwarmDraft(arguments)


def test_a_swarm_resumes_only_with_its_codec(tmp_path):
    model = tmp_path / "model.safetensors"
    write_initial_model({"mean": np.zeros(3, np.float32)}, model)

    def differences(founded, resumed):
        return [*SwarmDraft(resumed).differences_from(complete_draft_manifest(draft_of(**founded), model), model)]

    both = {"rule": "fedavgm", "codec": "int8"}
    for resumed in ({}, both, {"codec": "int8"}, {"codec": "int8", "members": 3}, {"rule": "fedavgm;wire=int8"}):
        assert differences(both, resumed) == []
    assert differences({}, {"codec": "plain"}) == []
    assert differences(both, {"codec": "plain"}) == ["`codec` is plain, but the swarm has int8"]
    assert differences({}, {"codec": "int4", "members": 3}) == ["`codec` is int4, but the swarm has plain"]


@pytest.mark.integration
@pytest.mark.parametrize(
    "rule",
    ["fedavgm/1", "fedyogi/1;rate=0.5", "krum/1;wire=int8", "fedadam;codec=int8.2", "weighted_mean/1;wire=sparse"],
)
async def test_a_new_swarm_refuses_a_superseded_rule_and_names_the_current_one(rule, tmp_path):
    with pytest.raises(ConfigError, match="superseded") as raised:
        async with SwarmPeer.create(
            home=tmp_path, learner=None, members=7, rounds=1, metric="loss", rule=rule, listen="127.0.0.1:0"
        ):
            pass
    current = re.search(r'rule = "(.*)"', raised.value.hint)[1]
    require_current_rule(current)
    assert rule_from_draft(current).NAME == rule_from_draft(rule).NAME


@pytest.mark.parametrize("codec", CODEC_NAMES)
def test_founders_agree_on_any_current_codec_but_not_on_the_first_version_of_auto(codec):
    require_current_recipes(draft_of(codec=codec), RELEASED / "auto_method/2.safetensors")
    with pytest.raises(ConfigError, match="no longer trained"):
        require_current_recipes(draft_of(codec=codec), RELEASED / "auto_method/1.safetensors")
