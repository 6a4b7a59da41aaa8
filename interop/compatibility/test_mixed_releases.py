"""Members that run different releases train together, as docs/reference/compatibility.md describes.

The code of each earlier release comes from the Git history.
"""

import json
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
import time
import venv
from contextlib import ExitStack
from functools import cache

import numpy as np
import pytest
from safetensors.numpy import load_file

from interop.support import embedded_app
from interop.support.cli_runner import LIMIT, Site, complete_draft, edit, run_in_process, tickets_of, use_code
from interop.support.study_sites import Consortium
from interop.support.validator_sites import ALL_VALIDATE, NAMES, assert_same_audited_model
from swarmp2p import __version__
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.peer.status.status_file import read_status
from swarmp2p.testing.local_swarm import local_swarm
from tests.long_runs import long_cases
from tools.build_cache import build_once
from tools.revisions import ROOT, checkout, has_revision

CURRENT = "current"
THREE_RELEASES = ("bb232a8", "232e26ef", CURRENT)
ROUNDS = 4
LOWEST_TARGET = 10
"""The members' targets are close together, so every round improves the metric and `--export` writes the last model."""
FIRST_VALUE = 4
"""An update from zeros would be scaled down, because members of earlier releases do not confirm its size."""
FOUNDING_SCRIPT = """
import signal
from dataclasses import replace
from mean_learner import genesis
from swarmp2p.testing.local_swarm import LOCAL_KNOBS, local_swarm
knobs = replace(LOCAL_KNOBS, linger=60.0)  # Earlier releases wait only one second for the last validation reports.
with local_swarm(dict(mean=genesis()["mean"] + {first}), {names!r}, folder=".", knobs=knobs, **{settings!r}):
    print("founded", flush=True)
    signal.pause()
"""
WAIT_WHILE_HELD = """\
    import os, time
    while os.path.exists("data/hold"):
        time.sleep(0.1)
    while not callback.stopped:
"""
TIED_MODEL = """
import torch
from swarmp2p import SwarmCallback, save_first_model
model = torch.nn.Sequential(torch.nn.Linear(1, 1, bias=False), torch.nn.Linear(1, 1, bias=False))
model[1].weight = torch.nn.init.zeros_(model[0].weight)
"""
TIED_TRAINING = """
options = dict(home="{step}", invitation="{step}.invitation.json", listen=["/ip4/127.0.0.1/tcp/0"])
with SwarmCallback("swarm.toml", model, weight=1, share={share!r}, **options) as swarm:
    while not swarm.stopped:
        model[0].weight.data += {step}
        swarm.on_batch_end()
print("final weights:", [layer.weight.item() for layer in model])
"""


@pytest.fixture(scope="module")
def find_code():
    """A function that returns the directory with a release's package."""
    if not has_revision(THREE_RELEASES[0]):
        pytest.skip("This checkout lacks the project's history.")
    with ExitStack() as stack:
        yield cache(lambda release: ROOT if release == CURRENT else stack.enter_context(checkout(release)))


class MixedSwarm:
    """A swarm in which every round needs every member. Member `index` trains toward `LOWEST_TARGET + index`."""

    def __init__(self, stack, folder, find_code):
        self.folder, self._stack, self._find_code = folder, stack, find_code
        shutil.copy(ROOT / "interop" / "support" / "mean_learner.py", folder)

    def site(self, release):
        site = Site(self._stack, self.folder)
        use_code(site, self._find_code(release))
        return site

    def found(self, release, members, **settings):
        """Start the chain and deploy the contracts with `release`, and return the manifest."""
        settings = {"rounds": ROUNDS, "min_updates": members, "collect_timeout": int(LIMIT)} | settings
        if release == CURRENT:  # Without a metric, the manifest has a key that earlier releases do not know.
            settings = {"metric": "accuracy"} | settings
        names = [f"member{index}" for index in range(members)]
        script = FOUNDING_SCRIPT.format(first=FIRST_VALUE, names=names, settings=settings)
        self.site(release).start("python", "-c", script).until("founded")
        return load_manifest(self.folder / "swarm.toml")

    def start(self, index, release, pause_in_round=0, manifest="swarm.toml", options=("--listen", "127.0.0.1:0")):
        site, name = self.site(release), f"member{index}"
        site.variables |= {"DATUM": str(LOWEST_TARGET + index), "WAIT_IN": str(pause_in_round), "WAIT_FOR": "continue"}
        return site.start(
            "run", manifest, "mean_learner:MeanLearner", "--home", name, "--invitation", f"{name}.invitation.json",
            "--export", f"{name}.safetensors", *options,
        )  # fmt: skip

    def check_result(self, nodes, tolerance=1e-6):
        """Check that all members were in every merge, and that they end with the same, correct model."""
        for node in nodes:
            node.ends()
        files = [self.folder / f"member{index}.safetensors" for index in range(len(nodes))]
        assert len({file.read_bytes() for file in files}) == 1
        expected = (LOWEST_TARGET + (len(nodes) - 1) / 2) * (1 - 0.5**ROUNDS) + FIRST_VALUE * 0.5**ROUNDS
        np.testing.assert_allclose(load_file(files[0])["mean"], expected, rtol=tolerance)
        rounds = json.loads(run_in_process(self.folder, "audit", "swarm.toml", "--json"))["rounds"]
        assert [sum(update["included"] for update in round_["inputs"]) for round_ in rounds] == [len(nodes)] * ROUNDS


@pytest.fixture
def swarm(tmp_path, find_code):
    with ExitStack() as stack:
        yield MixedSwarm(stack, tmp_path, find_code)


@pytest.mark.parametrize(("earlier", "version"), [("0f84657a", "0.1.9"), *long_cases([("0d4a8b6c", "0.1.0")])])
def test_status_and_check_show_the_other_members_version(swarm, find_code, earlier, version):
    if earlier == "0f84657a":  # It already calls itself 0.2.0, and equal versions are not shown.
        edit(find_code(earlier) / "swarmp2p/core/version.py", "0.2.0", version)
    contract = swarm.found(earlier, 2).contract
    nodes = [swarm.start(index, release, pause_in_round=2) for index, release in enumerate([earlier, CURRENT])]
    nodes[1].until("included 2")
    while len(read_status(swarm.folder / "member1", contract)["versions"]) < 2:  # A file has no event to wait for.
        time.sleep(0.1)
    for command in ("check", "status"):
        output = run_in_process(swarm.folder, command, "swarm.toml", "--home", "member1")
        assert f"{__version__} at this node; {version} at 0x" in output
    (swarm.folder / "continue").touch()
    swarm.check_result(nodes)


@pytest.mark.long
@pytest.mark.parametrize(
    ("releases", "contracts", "rule"),
    [
        (THREE_RELEASES, 2, "weighted_mean/1"),
        (THREE_RELEASES, 2, "weighted_mean/1;down=int4;wire=int4"),
        (THREE_RELEASES, 2, "weighted_mean;wire=masked"),
        (("232e26ef", CURRENT), 3, "weighted_mean/1"),
        (("f080f565", CURRENT), 3, "weighted_mean;wire=int4"),
        ((CURRENT, "f080f565", CURRENT), 3, "weighted_mean;wire=masked"),
        ((CURRENT, "232e26ef"), 3, "weighted_mean;wire=int4"),
        ((CURRENT, "232e26ef", "714c5f95", "d017e45a", "0d4a8b6c", "0f84657a"), 3, "weighted_mean/1"),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, tuple) else None,
)
def test_releases_train_in_a_swarm_that_the_first_one_founded(swarm, releases, contracts, rule):
    assert swarm.found(releases[0], len(releases), rule=rule).contracts == contracts
    nodes = [swarm.start(index, release) for index, release in enumerate(releases)]
    swarm.check_result(nodes, tolerance=0.01 if "wire=" in rule else 1e-6)


@pytest.mark.parametrize(
    "members", ["current a5528a94 current", *long_cases(["a5528a94 current a5528a94", "a5528a94 current"])]
)
def test_members_that_exchange_scores_choose_the_best_model_with_members_of_a5528a94(swarm, members):
    releases = members.split()
    swarm.found(releases[0], len(releases))
    nodes = [swarm.start(index, release) for index, release in enumerate(releases)]
    swarm.check_result(nodes)
    assert not any("Traceback" in node.said for node in nodes)


@pytest.mark.parametrize(
    ("members", "rule"),
    [
        ("6ea9773b current current", "weighted_mean/1"),
        *long_cases([("current 6ea9773b current", "weighted_mean;wire=masked")]),
    ],
)
def test_members_of_6ea9773b_train_in_a_swarm_that_waits_for_working_members(swarm, members, rule):
    releases = members.split()
    grace = 50 if "masked" in rule else 86_400
    assert swarm.found(releases[0], 3, rule=rule, grace=grace, offline_grace=50).wait_limit
    nodes = [swarm.start(index, release) for index, release in enumerate(releases)]
    swarm.check_result(nodes, tolerance=0.01 if "masked" in rule else 1e-6)
    assert not any("Traceback" in node.said for node in nodes)


def test_members_of_a5528a94_do_not_wait_for_a_member_that_only_trains(swarm):
    """A failover would take an hour. The two other current members stand in, because only they know the plan."""
    swarm.found("a5528a94", 5, f=1, merge_timeout=3600)
    text, count = re.subn(
        r"(?m)^leader_timeout = .*", "leader_timeout = 3600.0", (swarm.folder / "swarm.toml").read_text()
    )
    assert count == 1
    (swarm.folder / "patient.toml").write_text(text)
    (swarm.folder / "training.toml").write_text(text)
    edit(swarm.folder / "training.toml", "\n[local]\n", "\n[local]\nmerge = false\n")
    releases = "a5528a94", CURRENT, "a5528a94", CURRENT
    nodes = [swarm.start(index, release, manifest="patient.toml") for index, release in enumerate(releases)]
    nodes.append(swarm.start(len(releases), CURRENT, manifest="training.toml"))
    swarm.check_result(nodes)
    assert not any("Traceback" in node.said for node in nodes)


@pytest.mark.long
def test_gossip_does_not_disturb_a_member_of_f080f565(swarm):
    swarm.found("f080f565", 3)
    shutil.copy(swarm.folder / "swarm.toml", swarm.folder / "gossip.toml")
    edit(swarm.folder / "gossip.toml", "\n[local]\n", "\n[local]\ngossip = true\n")
    nodes = [swarm.start(0, "f080f565"), swarm.start(1, CURRENT), swarm.start(2, CURRENT, manifest="gossip.toml")]
    swarm.check_result(nodes)
    assert not [word for word in ("gossip", "topic", "Traceback", "invalid") if word in nodes[0].said]


@pytest.mark.long
@pytest.mark.parametrize(("founder", "relay"), [("f080f565", CURRENT), (CURRENT, "f080f565")])
def test_f080f565_trains_with_the_current_release_through_a_relay(swarm, founder, relay):
    """The members announce a closed port, and know the chain only through the relay."""
    swarm.found(founder, 3)
    save_key(Key.generate(), swarm.folder / "relay" / KEY_FILE)
    server = swarm.site(relay).start("relay", "swarm.toml", "--home", "relay", "--listen", "127.0.0.1:0")
    address = server.until(r"Relay listening at (\S+)\n")[1]
    text, count = re.subn(
        r"(?m)^(rpc|bootstrap) = .*", rf'\1 = ["{address}"]', (swarm.folder / "swarm.toml").read_text()
    )
    assert count == 2
    (swarm.folder / "relayed.toml").write_text(text)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        nodes = []
        for index, (release, port) in enumerate(zip(["f080f565", CURRENT, founder], free_ports(3), strict=True)):
            options = "--listen", f"127.0.0.1:{port}", "--announce", f"127.0.0.1:{closed.getsockname()[1]}"
            nodes.append(swarm.start(index, release, manifest="relayed.toml", options=options))
        swarm.check_result(nodes)
    server.until(r" (?!0\.0)[\d.]+ MB relayed")


@pytest.mark.long
def test_members_upgrade_one_at_a_time(swarm):
    swarm.found("bb232a8", 2)
    nodes = [swarm.start(0, "bb232a8", pause_in_round=2), swarm.start(1, "232e26ef", pause_in_round=3)]
    for index, node in enumerate(nodes):
        node.until(rf"(?s)(included 2.*){{{index + 1}}}")
        node.kill()
        nodes[index] = swarm.start(index, CURRENT)
    swarm.check_result(nodes)


@pytest.mark.long
@pytest.mark.parametrize(
    ("releases", "collect_timeout"),
    [((CURRENT,) * 3, 600), ((CURRENT, CURRENT, "0f84657a"), 10), (("0f84657a", CURRENT, CURRENT), 10)],
)
def test_masked_swarm_resumes_after_a_needed_member_loses_its_draft(swarm, releases, collect_timeout):
    swarm.found(CURRENT, 3, rule="weighted_mean;wire=masked", collect_timeout=collect_timeout, grace=10)
    nodes = [swarm.start(index, release, pause_in_round=2 * (index == 1)) for index, release in enumerate(releases)]
    waiting_round = 2 if releases[0] == CURRENT else 3  # Earlier releases also count the rounds that set up masks.
    nodes[0].until(f"Round {waiting_round} is still waiting for 1 of 3")
    nodes[0].kill()
    (swarm.folder / "continue").touch()
    nodes[0], restarted = swarm.start(0, releases[0]), time.monotonic()
    swarm.check_result(nodes, tolerance=0.01)
    assert "round number 6 merged" in nodes[1].said
    assert "round number 4 merged" not in nodes[1].said
    assert time.monotonic() - restarted < 300


@pytest.mark.long
def test_bb232a8_refuses_a_swarm_with_newer_contracts(swarm):
    swarm.found(CURRENT, 2)
    assert "contracts" in swarm.start(1, "bb232a8").ends(1)


@pytest.mark.long
@pytest.mark.parametrize(("founder_share", "member_share"), [("*", None), (None, "!1.weight")])
def test_232e26ef_joins_a_swarm_with_tied_weights(swarm, founder_share, member_share):
    first = swarm.folder / "first.safetensors"
    swarm.site(CURRENT)("python", "-c", f"{TIED_MODEL}\nsave_first_model(model, {first.name!r}, {founder_share!r})")
    with local_swarm(
        first,
        ["1", "3"],
        rounds=ROUNDS,
        min_updates=2,
        collect_timeout=int(LIMIT),
        folder=swarm.folder,
        metric="accuracy",
    ):
        nodes = [
            swarm.site(release).start("python", "-c", TIED_MODEL + TIED_TRAINING.format(step=step, share=share))
            for release, step, share in [(CURRENT, 1, None), ("232e26ef", 3, member_share)]
        ]
        for node in nodes:
            assert f"final weights: {[2.0 * ROUNDS] * 2}" in node.ends()


@pytest.mark.needs("sandbox")
@pytest.mark.parametrize(
    ("founder_release", "partner_release"),
    [
        (CURRENT, "f080f565"),
        *long_cases([("f080f565", CURRENT)]),
        *long_cases([(CURRENT, "0f84657a"), ("0f84657a", CURRENT), ("232e26ef", CURRENT), (CURRENT, "232e26ef")]),
    ],
)
def test_releases_train_in_project_folders(swarm, founder_release, partner_release):
    founder, partner = swarm.site(founder_release), swarm.site(partner_release)
    (partner if founder_release == CURRENT else founder)("new", "north", "--for", "numpy")
    complete_draft(founder.cd("north"), ROUNDS)
    node = founder.start("open", "south", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    partner("accept", *tickets_of(node, "south"), "--yes", "--folder", "south")
    partner.cd("south")
    partner("run", "--listen", "127.0.0.1:0")
    node.until("The best model is in|Saved the best model to")
    assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (founder, partner)}) == 1
    rounds = json.loads(founder("audit", "--json"))["rounds"]
    assert [sum(update["included"] for update in round_["inputs"]) for round_ in rounds] == [2] * ROUNDS


@pytest.mark.needs("sandbox")
@pytest.mark.parametrize("has_new_settings", [True, *long_cases([False])])
def test_a_partner_on_f080f565_is_told_that_a_new_template_needs_an_upgrade(swarm, has_new_settings):
    founder = swarm.site(CURRENT)
    founder("new", "north", "--for", "numpy")
    complete_draft(founder.cd("north"), ROUNDS)
    if not has_new_settings:
        edit(founder.folder / "draft.toml", 'timing.offline_grace = "auto"', "")
    node = founder.start("open", "south", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    accepting = swarm.site("f080f565").start("accept", *tickets_of(node, "south"), "--yes", "--folder", "south")
    assert "swarmp2p 0.3" in accepting.ends(1)
    assert "has approved" not in node.said


@pytest.mark.long
@pytest.mark.needs("sandbox")
def test_releases_run_each_others_studies(tmp_path, find_code):
    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, ["north", "south"], namespaces=False)
        north, south = sites = consortium.sites
        use_code(north, find_code("0f84657a"))
        consortium.found_and_serve()
        for study, proposer, partner in [("older", north, south), ("newer", south, north)]:
            consortium.propose(proposer, study)
            consortium.approve(study, [partner])
            assert [run.status for run in consortium.wait_for_results(study, sites).runs] == ["finished"]
            models = {(site.study_dir(study) / "runs/main/best_model.safetensors").read_bytes() for site in sites}
            assert len(models) == 1


@pytest.fixture(scope="module")
def earlier_python(request, find_code, tmp_path_factory):
    """The interpreter of an environment with an earlier release's package and validator, and the current dependencies."""
    release = request.param
    code = find_code(release)
    folder = tmp_path_factory.mktemp(release)
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "release.pth").write_text(f"{code}\n{sysconfig.get_path('purelib')}\n")
    build = "env", "CGO_ENABLED=0", "go", "build", "-trimpath", "-buildvcs=false", "-o", "{out}"
    build_once(f"validator-{release}", folder / "bin", [code / "validator"], build, go=True, cwd=code / "validator")
    python = folder / "bin/python"
    paths = "import swarmp2p.control.validator.program as module; print(module.__file__, module.find_program())"
    module, program = subprocess.check_output([python, "-c", paths], cwd=folder, text=True).split()
    assert module.startswith(str(code))
    assert program.startswith(str(folder))
    return str(python)


@pytest.mark.long
@pytest.mark.needs("validator", "sandbox")
@pytest.mark.parametrize("earlier", [("north", "east"), ("south", "west")], ids="+".join)
@pytest.mark.parametrize("earlier_python", ["f080f565", "a5528a94", "028d8fb2", "6ea9773b"], indirect=True)
def test_projects_of_two_releases_train_on_validators(tmp_path, earlier_python, earlier):
    """A block needs three of the four validators, and so both releases. North founds, and east and west have no open port."""

    def install_releases(founder):
        for site in consortium.sites:
            site.python = earlier_python if site.name in earlier else sys.executable
        edit(founder.folder / "program/train.py", "    while not callback.stopped:\n", WAIT_WHILE_HELD)
        edit(founder.folder / "draft.toml", "sync_interval = 20,", "sync_interval = 20, min_updates = 4,")

    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, NAMES, NAMES[:2], namespaces=True, python=earlier_python)
        north, *partners = consortium.sites
        north.service = consortium.found(rounds=ROUNDS, prepare=install_releases, options=["--validators"])
        for site in partners:
            (site.folder / "data/hold").touch()
            site.service = site.start("run", *(["--listen", site.address] if site.address else []))
        north.service.until(ALL_VALIDATE)
        for site in partners:
            (site.folder / "data/hold").unlink()
        consortium.wait(lambda: all((site.folder / "best_model.safetensors").exists() for site in consortium.sites))
        assert_same_audited_model(consortium.sites, ROUNDS)
        rounds = json.loads(north("audit", "--json"))["rounds"]
        assert [sum(update["included"] for update in round_["inputs"]) for round_ in rounds] == [4] * ROUNDS
        assert "Traceback" not in "".join(site.service.said for site in consortium.sites)


@pytest.mark.long
@pytest.mark.needs("validator")
@pytest.mark.parametrize("earlier", [("north", "east"), ("south", "west")], ids="+".join)
@pytest.mark.parametrize("earlier_python", ["a5528a94", "028d8fb2", "6ea9773b"], indirect=True)
def test_apps_of_two_releases_train_on_validators_and_outlive_their_founder(tmp_path, earlier_python, earlier):
    """After north has gone, a block needs all three other validators, and so both releases."""
    with ExitStack() as stack:

        def start(name, *ticket, **options):
            (tmp_path / name).mkdir()
            (tmp_path / name / "hold").touch()
            site = Site(stack, tmp_path / name)
            site.python = earlier_python if name in earlier else sys.executable
            return site.start("python", embedded_app.__file__, json.dumps(options), *ticket)

        others = NAMES[1:]
        founder = start("north", members=4, rounds=ROUNDS, validators=True, grace=5, tickets=dict.fromkeys(others))
        members = [start(name, founder.until(rf"ticket {name} (\S+)\n")[1]) for name in others]
        for member in members:
            member.until("model 1")
        founder.until("continues without any 1")
        founder.kill()
        for name in others:
            (tmp_path / name / "hold").unlink()
        results = {re.search(rf"result {ROUNDS} (\S+)", member.ends())[1] for member in members}
    assert len(results) == 1
