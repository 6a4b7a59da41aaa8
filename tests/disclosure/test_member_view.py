"""One member recovers no patient from all rounds of a drafted project. `test_leaks.py` runs this on release 0.4.0 too."""

import numpy as np
import pandas as pd
import pytest

from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.script_drafts import BOOSTING_TEMPLATE, build_script_project_files
from swarmp2p.sandbox.dry_run import load_project_draft_manifest, placeholder_founder_address
from tests.disclosure.member_view import OBSERVER, VICTIM, isolates_victim, recovers, watch
from tests.peer.conftest import virtual_time  # noqa: F401 - it is a fixture

pytestmark = pytest.mark.integration
# ruff: noqa: F811


def draw_tables(sites, rows, columns):
    rng = np.random.default_rng(0)
    y = np.arange(rows) % 2
    mixing = rng.normal(0, 0.5, (3, columns))
    values = [
        (rng.normal(size=(rows, 3)) + 0.5 * y[:, None]) @ mixing + rng.normal(8, 1, (rows, columns))
        for _ in range(sites)
    ]
    return [(pd.DataFrame(each.round(3)).add_prefix("x"), y) for each in values]


def draft_terms(folder, sites):
    """Return the settings that `new --data` and `open` choose."""
    ((x, y),) = draw_tables(1, 100, 2)
    x.assign(died=y).to_csv(folder / "patients.csv", index=False)
    (folder / "program").mkdir()
    for path, text in build_script_project_files("trial", BOOSTING_TEMPLATE, folder / "patients.csv", "died")[
        0
    ].items():
        (folder / path).write_text(text, encoding="utf-8")
    terms = load_project_draft_manifest(ProjectDir(folder), [*map(placeholder_founder_address, range(1, sites + 1))])
    return {"rule": terms.rule, "min_updates": terms.min_updates}


def plant(case):
    """Return three tables and the secret. Only the observer has other patients like the victim's second one."""
    tables = draw_tables(3, 26, 600) if case == "wide" else draw_tables(3, 120, 2)
    for site, (x, y) in enumerate(tables):
        is_planted = (x.index < 60) if site == OBSERVER else (x.index == 1) & (site == VICTIM)
        if case == "product":
            x["x0"] = x.x0.where(is_planted | (y == 0) & (x.index < 60))
        elif case != "wide":
            x["ward"] = pd.Categorical.from_codes(np.where(is_planted, 2, x.index // 2 % 2), [*"abc"])
    return tables, tables[VICTIM][0].filter(like="x0" if case == "product" else "x").to_numpy()[1]


@pytest.mark.parametrize("case", ["product", "category", "wide"])
async def test_no_patient_is_recovered(case, tmp_path, virtual_time):
    tables, secret = plant(case)
    view = await watch(tables, draft_terms(tmp_path, 3))
    assert not recovers(view, secret), "LEAK"
    if case == "wide":
        assert any("whole rows" in (site.question or "") for site in view.sites)
        assert not any(update["scaler.mean"].any() for site in view.sites for update in site.sent.values())
    else:
        assert view.sites[OBSERVER].failures_ == []


@pytest.mark.long
@pytest.mark.parametrize("case", ["product", "category"])
async def test_the_same_attempts_succeed_through_the_masks_after_consent(case, tmp_path, virtual_time):
    tables, secret = plant(case)
    assert recovers(await watch(tables, draft_terms(tmp_path, 3), send_small_groups=True), secret)


@pytest.mark.parametrize(
    "stated", [{}, {"rule": "weighted_mean;wire=masked", "min_updates": 3}], ids=["drafted", "stated"]
)
async def test_a_missing_site_is_not_isolated(stated, tmp_path, virtual_time):
    view = await watch(draw_tables(4, 100, 20), draft_terms(tmp_path, 4) | stated, victim_leaves=True)
    assert not isolates_victim(view), "LEAK"
    assert (view.merges_during_absence, view.sites[OBSERVER].failures_) == ([], [])
