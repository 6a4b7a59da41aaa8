"""The documents, approvals and records that an earlier release stored at a consortium's sites remain usable."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.released.make_studies import NAMES, extract_archive
from interop.support.study_sites import Consortium

ARCHIVES = sorted((Path(__file__).parents[1] / "released" / "studies").glob("*.tar.xz"))
assert ARCHIVES


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name.partition(".")[0])
def consortium(request, tmp_path):
    extract_archive(request.param, tmp_path)
    with ExitStack() as stack:
        sites = Consortium(stack, tmp_path, NAMES, namespaces=True)
        for site in sites.sites:
            site.cd("heart")
        yield sites


def test_the_results_are_read_without_a_service_or_a_chain(consortium, tmp_path):
    _, south = consortium.sites
    assert len(south.store.documents) == len([*(south.folder / "me" / "studies" / "documents").iterdir()])
    assert south.study("finished").status == "finished"
    now = json.loads(south("report", "finished", "--json"))
    then = json.loads((tmp_path / "report.json").read_text())
    (row,), (earlier,) = now["settings"], then["settings"]
    assert (row["finished"], row["mean"], row["sd"]) == pytest.approx((2, earlier["mean"], earlier["sd"]))


@pytest.mark.parametrize(
    "consortium",
    [pytest.param(path, marks=pytest.mark.long) if path.name.startswith("e949ae84") else path for path in ARCHIVES],
    ids=lambda path: path.name.partition(".")[0],
    indirect=True,
)
def test_the_pending_proposal_is_approved_and_runs(consortium):
    north, south = consortium.sites
    for site in consortium.sites:
        site.serve()
    south("study", "approve", "pending", given="y\n")
    (run,) = consortium.wait_for_results("pending", [north, south]).runs
    assert run.status == "finished"
