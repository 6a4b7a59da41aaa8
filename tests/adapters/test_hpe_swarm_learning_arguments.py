"""Arguments of HPE Swarm Learning's callback are translated, or rejected by name."""

from dataclasses import replace
from pathlib import Path
from textwrap import dedent
from typing import Any

import numpy as np
import pytest
import torch

from swarmp2p import ConfigError, SwarmCallback
from swarmp2p.adapters.hpe_swarm_learning_arguments import (
    MERGE_RULE_BY_HPE_MERGE_METHOD,
    UNSUPPORTED_HPE_ARGUMENT_HINTS,
    accepts_hpe_arguments,
    translate_hpe_arguments,
)
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.ml.merge.registry import BUILTIN_RULES as MERGE_RULES
from swarmp2p.testing.local_swarm import local_draft, local_swarm
from tests.reader.blocks import ROOT, blocks_of

KNOWN = ("weight", "sync_interval", "on_train_end", "home")
TERMS = replace(local_draft((bytes(20),), 3, 5, ()), contract=b"\xab" * 20, rule="coordinate_median/1")


def translate(**arguments: Any) -> dict[str, Any]:
    return translate_hpe_arguments(arguments, KNOWN, lambda: TERMS)


def fail_if_called() -> Manifest:
    raise AssertionError("the manifest is read without need")


def test_hpe_arguments_are_translated_to_native_names() -> None:
    assert translate(syncFrequency=128, nodeWeightage=7, checkinModelOnTrainEnd="snapshot", home="alice") == {
        "sync_interval": 128, "weight": 7, "on_train_end": "snapshot", "home": "alice",
    }  # fmt: skip
    assert translate(weight=3, syncFrequency=64, useAdaptiveSync=True) == {"weight": 3, "sync_interval": "adaptive"}
    assert translate(weight=3, syncFrequency=64, useAdaptiveSync=False) == {"weight": 3, "sync_interval": 64}
    assert translate_hpe_arguments({"weight": 3, "syncFrequency": 4}, KNOWN, fail_if_called) == {
        "weight": 3,
        "sync_interval": 4,
    }


def test_swarm_wide_hpe_arguments_must_match_the_manifest() -> None:
    terms = {"minPeers": TERMS.min_updates, "mergeMethod": "coordmedian", "trainingContract": "0x" + "aB" * 20}
    assert translate(**terms, weight=1) == {"weight": 1}
    for name, other, there in (
        ("minPeers", 3, "which is 2.*min_updates"),
        ("mergeMethod", "mean", "which is coordinate_median.*rule"),
        ("mergeMethod", "median", "'median'.*rule"),
        ("trainingContract", "defaultbb.cqdb.sml.hpe", "which is 0xabab.*contract"),
    ):
        with pytest.raises(ConfigError, match=f"argument {name}=.*{there} under .* in swarm.toml"):
            translate(**{name: other})
    assert set(MERGE_RULE_BY_HPE_MERGE_METHOD.values()) <= set(MERGE_RULES)


def test_unsupported_arguments_are_rejected_with_a_hint() -> None:
    for name in UNSUPPORTED_HPE_ARGUMENT_HINTS:
        with pytest.raises(ConfigError, match=rf"Remove the unsupported HPE Swarm Learning arguments: {name}\. \w"):
            translate(**{name: None})
    with pytest.raises(
        ConfigError,
        match=r"Remove the unsupported HPE Swarm Learning arguments: totalEpochs, adsValData.*max_rounds.*evaluate",
    ):
        translate(totalEpochs=5, adsValData=[], weight=1)
    with pytest.raises(
        ConfigError, match=r"Unknown callback argument `sync_intervall`\. Did you mean `sync_interval`\?"
    ):
        translate(sync_intervall=5)
    with pytest.raises(
        ConfigError, match=r"Unknown callback argument `syncfrequency`\. Did you mean `syncFrequency`\?"
    ):
        translate(syncfrequency=5)
    with pytest.raises(
        ConfigError,
        match=r"Unknown callback argument `zzz`\. Valid arguments are weight, sync_interval, on_train_end, home\.",
    ):
        translate(zzz=5)
    with pytest.raises(
        ConfigError,
        match=r"Unknown callback argument `zzz`\. Remove the unsupported HPE Swarm Learning arguments: logger\. "
        r"The argument minPeers=5 conflicts .* Remove `minPeers`\. "
        r"All members use the value of min_updates under \[rounds\] in swarm\.toml\.$",
    ):
        translate(zzz=5, minPeers=5, logger=None)  # One error reports all problems.
    with pytest.raises(
        ConfigError,
        match=r"Both `nodeWeightage` and `weight` were passed, but they are two names for the same argument\. "
        r"Pass only `weight`",
    ):
        translate(nodeWeightage=5, weight=5)


def test_migration_guide_diff_constructs_a_callback(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = torch.nn.Linear(1, 1)
    with local_swarm(model.state_dict(), ["alice", "bob"], folder=tmp_path, rpc=chain_url):
        monkeypatch.chdir(tmp_path)
        (diff,) = (
            block for block in blocks_of(ROOT / "docs/guides/training/migrate-from-hpe.md") if block.language == "diff"
        )
        call = [line[1:] for line in diff.body.rpartition("@@")[2].splitlines() if line[:1] in (" ", "+")]
        names = {"model": model, "trainDs": [1, 2], "min_peers": 2, "swSyncInterval": 4, "SwarmCallback": SwarmCallback}
        exec(dedent("\n".join(call)), names)
        assert names["swarmCallback"].peer is not None


def test_decorated_constructor_accepts_hpe_and_native_arguments(tmp_path: Path, chain_url: str) -> None:
    class Callback:
        @accepts_hpe_arguments
        def __init__(
            self, manifest: str | Path, model: object, *, weight: int, share: str = "", **options: Any
        ) -> None:
            self.got = (model, weight, share, options)

    with local_swarm({"a": np.zeros(1)}, ["alice", "bob"], folder=tmp_path, rpc=chain_url) as swarm:
        callback = Callback(swarm.manifest, "m", nodeWeightage=9, minPeers=2, share="all", home="bob", syncFrequency=2)
        assert callback.got == ("m", 9, "all", {"home": "bob", "sync_interval": 2})
        assert Callback(swarm.manifest, model="m", weight=9).got == ("m", 9, "", {})
        for wrong, mend in (
            ("options", "Valid arguments are weight"),
            ("learner", "Valid arguments are"),
            ("shares", "Did you mean `share`"),
        ):
            with pytest.raises(ConfigError, match=f"Unknown callback argument `{wrong}`. {mend}"):
                Callback(swarm.manifest, "m", weight=9, **{wrong: 1})
        assert load_manifest(swarm.manifest).min_updates == 2
        with pytest.raises(ConfigError, match="minPeers=1 conflicts with the swarm's setting, which is 2"):
            Callback(swarm.manifest, "m", weight=9, minPeers=1)
