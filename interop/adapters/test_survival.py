"""Kaplan-Meier curves and Cox models from three hospital processes match those from the pooled data."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from interop.support.cli_runner import Site, edit, tickets_of
from swarmp2p.cli.local import new_command
from swarmp2p.common.ports import free_ports
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.statistics.survival import KaplanMeierLearner, read_cox, read_kaplan_meier
from swarmp2p.testing.local_swarm import local_swarm

MASKED = "weighted_mean;wire=masked;top=1"
MEMBER = """
import json, sys
import numpy as np
from swarmp2p import BlockingSwarmPeer
from swarmp2p.statistics.survival import KaplanMeierLearner

name = sys.argv[1]
learner = KaplanMeierLearner(*np.load(f"{name}.npy"), groups=[0, 1], sites=3, times=range(1, 61))
options = {"home": name, "invitation": f"{name}.invitation.json", "listen": "127.0.0.1:0"}
with BlockingSwarmPeer.open("swarm.toml", learner=learner, weight=learner.weight, **options) as peer:
    ended = peer.run()
    peer.export(f"{name}.safetensors")
print(json.dumps([ended.reason, ended.rounds, learner.result().log_rank.statistic]))
"""
PROGRAM = """
import pandas as pd
from swarmp2p import partition_indices, run_learner
from swarmp2p.statistics.survival import CoxLearner

own = pd.read_csv("data/patients.csv")
own = own.iloc[partition_indices(own)]
learner = CoxLearner(own[["treated", "age", "stage"]], own.months, own.died, sites=3, times=range(1, 61))
run_learner(learner)
print(learner.result(), file=open("results/cox.txt", "w"))
"""


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def test_masked_kaplan_meier_curves_match_pooled_data(stack: ExitStack, tmp_path: Path) -> None:
    from statsmodels.duration.survfunc import SurvfuncRight, survdiff

    from tests.statistics.survival.survival_sites import PATIENTS, SITES

    for name, own in SITES.items():
        np.save(tmp_path / f"{name}.npy", own[["months", "died", "treated"]].to_numpy(float).T)
    (tmp_path / "member.py").write_text(MEMBER)
    first = KaplanMeierLearner([1], [0], [0], groups=[0, 1], sites=3, times=range(1, 61)).get_weights()
    with local_swarm(first, [*SITES], rounds=20, folder=tmp_path, rule=rule_from_draft(MASKED).id):
        members = [Site(stack, tmp_path).start("python", "member.py", name) for name in SITES]
        said = [json.loads(member.ends().splitlines()[-1]) for member in members]
    statistic, _ = survdiff(PATIENTS.months, PATIENTS.died, PATIENTS.treated)
    assert said == [["vote", 1, pytest.approx(statistic, rel=1e-9)]] * 3
    curve, treated = read_kaplan_meier(tmp_path / "east.safetensors").curves["1"], PATIENTS[PATIENTS.treated == 1]
    assert curve.survival[curve.events > 0] == pytest.approx(SurvfuncRight(treated.months, treated.died).surv_prob)


@pytest.mark.long
def test_cox_model_from_a_training_script_matches_pooled_data(stack: ExitStack, tmp_path: Path) -> None:
    from tests.statistics.survival.survival_sites import SITES, require_central

    new_command.main([str(tmp_path / "north" / "study"), "--for", "numpy"], standalone_mode=False)
    north = Site(stack, tmp_path / "north" / "study")
    (north.folder / "program" / "train.py").write_text(PROGRAM)
    SITES["north"].to_csv(north.folder / "data" / "patients.csv")
    edit(
        north.folder / "draft.toml",
        "max_rounds = 20 }",
        f'max_rounds = 40, min_updates = 3 }}\nmerge.rule = "{MASKED}"',
    )
    edit(north.folder / "draft.toml", "Trying out swarmp2p, on made-up data.", "Does the treatment help?")
    opened = north.start("open", "south", "east", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    partners, accepting = [], []
    for name, ticket in zip(("south", "east"), tickets_of(opened, "south", "east"), strict=True):
        partners.append(partner := Site(stack, tmp_path / name))
        assert "patients.csv" in partner("accept", ticket, "--yes", code=1)
        SITES[name].to_csv(partner.cd("study") / "data" / "patients.csv")
        accepting.append(partner.start("accept", "--yes"))
    for command in accepting:
        assert "Repeating this round" not in command.ends()
    for command in [partner.start("run") for partner in partners]:
        command.ends()
    opened.until(r"Saved the best model to best_model\.safetensors")
    model = read_cox(north.folder / "best_model.safetensors")
    require_central(model)
    assert [(site.folder / "results" / "cox.txt").read_text() for site in partners] == [f"{model}\n"] * 2
