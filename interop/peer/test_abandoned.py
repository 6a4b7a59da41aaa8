"""After two of three organisations disappear, the third ends the swarm and continues alone from its model."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.numpy import save_file

from interop.support.mean_learner import genesis
from interop.support.organisations import Organisation, swarmp2p
from swarmp2p.control.devchain.embedded.process import chain_process
from swarmp2p.control.terms.manifest_file import load_manifest

LEARNER, STAKE, POOL = "interop.support.mean_learner:MeanLearner", 50, 100_000
ABANDON_AFTER = 60
"""In seconds. The first merge must complete within this time."""

DRAFT = """
name = "{name}"
purpose = "To show that one organisation can leave alone."
chain.rpc = ["{rpc}"]
model.file = "{model}"
members = {{ founders = ["{founder}"], initial = {initial} }}
rounds = {{ sync_interval = 1, max_rounds = {rounds} }}
timing = {{ interval = 1, collect_timeout = 5, grace = 2, merge_timeout = 5, abandon_after = {abandon_after} }}
rewards = {{ token = "{token}", per_round = 1000, min_stake = {stake}, unstake_delay = 0 }}
local = {{ linger = 2 }}
"""


@pytest.fixture
def rpc(tmp_path: Path) -> Iterator[str]:
    with chain_process(tmp_path / "chain") as url:
        yield url


@pytest.mark.long
def test_last_member_ends_an_abandoned_swarm_and_founds_a_new_one(tmp_path: Path, rpc: str) -> None:
    last, *others = (Organisation.make(tmp_path / name) for name in ("last", "second", "third"))
    home = ("--home", last.home)
    token = json.loads(swarmp2p("token", "Play money", "PLAY", "1000000", "--rpc", rpc, *home, "--json"))["token"]

    def found(file: Path, **values: object) -> None:
        draft = tmp_path / "draft.toml"
        draft.write_text(DRAFT.format(rpc=rpc, founder=last.address, token=token, stake=STAKE, **values))
        swarmp2p("found", draft, "--out", file, *home)
        swarmp2p("fund", file, str(POOL), *home)

    save_file(genesis(), tmp_path / "genesis.safetensors")
    found(last.manifest, name="three", model="genesis.safetensors", initial=3, rounds=1000, abandon_after=ABANDON_AFTER)
    for number, each in enumerate((last, *others)):
        invitation = each.folder / "invitation.json"
        swarmp2p("invite", last.manifest, each.address, "--max-weight", "10", "--out", invitation, *home)
        if each is not last:
            each.take_manifest(last.manifest.read_text(), [rpc])
            swarmp2p("transfer", last.manifest, each.address, str(STAKE), *home)
        each.start(LEARNER, float(number), "--invitation", invitation)
    swarmp2p("status", last.manifest, "--wait-merged", "1")
    for each in (last, *others):
        each.stop()

    time.sleep(ABANDON_AFTER)  # The contract uses real time, so there is no event to wait for.
    assert swarmp2p("end", last.manifest, *home).startswith("Stopped the abandoned swarm ")
    last.start(LEARNER, 0.0, "--export", tmp_path / "best.safetensors")
    assert last.wait() == 0, last.errors
    assert last.said[-2]["reason"] == "abandoned"
    merged = json.loads(swarmp2p("status", last.manifest, "--json"))  # Includes the report on the last model.
    assert swarmp2p("cid", tmp_path / "best.safetensors").strip() == merged["best"]
    for command, start in (("claim", "Paid "), ("withdraw", "Returned the stake of "), ("refund", "Refunded ")):
        assert swarmp2p(command, last.manifest, *home).startswith(start)

    anew = tmp_path / "anew.toml"
    found(anew, name="one", model="best.safetensors", initial=1, rounds=2, abandon_after=60)
    assert str(load_manifest(anew).genesis_cid) == merged["best"]
    invitation = tmp_path / "anew.json"
    swarmp2p("invite", anew, last.address, "--max-weight", "10", "--out", invitation, *home)
    said = swarmp2p("run", anew, LEARNER, "--invitation", invitation, "--listen", "/ip4/127.0.0.1/tcp/0", *home)
    assert "round number 2 merged" in said
