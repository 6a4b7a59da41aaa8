"""Studies with one run each, through one open port: isolation, approvals and crashes."""

import json
import re
import signal
import sys

import pytest

from interop.support.cli_runner import edit
from interop.support.study_sites import PORT, Consortium
from swarmp2p.studies.documents import Deployment, Join

NOSY_SCRIPT = """
import pathlib
site = pathlib.Path({site!r})
for secret in (site / "me" / "key", site / "datasets" / "other" / "secret.txt", site / "best_model.safetensors"):
    assert not secret.exists(), secret
"""

PROBE = """
import sys, json, trio
from pathlib import Path
from swarmp2p import SwarmError
from swarmp2p.studies.transport.network import SiteDialer
from swarmp2p.common.home import key_of

async def main(site, host, port, requests):
    dialer = SiteDialer(key_of(Path("me")))
    for request in json.loads(requests):
        try:
            await dialer.request(site, [(host, int(port))], **request)
            print("ANSWERED", request)
        except SwarmError as error:
            print("refused:", error)

trio.run(main, *sys.argv[1:])
"""
"""Sends requests to a service with the key of the current folder's site."""

KILLED_SERVICE = """
import os, signal, sys
from pathlib import Path
import swarmp2p.cli
from swarmp2p.studies.store import DocumentStore

steps, publish = Path(sys.argv.pop(1)), DocumentStore.publish

def kill_once(step):
    if step not in steps.read_text().splitlines():
        steps.write_text(f"{steps.read_text()}{step}\\n")
        os.kill(os.getpid(), signal.SIGKILL)

def publish_between_kills(self, body):
    if body.kind == "address":
        return publish(self, body)
    kill_once(f"before {body.kind}")
    document = publish(self, body)
    kill_once(f"after {body.kind}")
    return document

steps.touch()
DocumentStore.publish = publish_between_kills
swarmp2p.cli.main()
"""
"""`swarmp2p`, killed once before and once after it signs each kind of document."""


@pytest.fixture(scope="module")
def consortium(module_stack, tmp_path_factory):
    """Three sites, of which only north has an open port, and west can reach nothing but its HTTP proxy."""
    folder = tmp_path_factory.mktemp("sites")
    sites = Consortium(module_stack, folder, ["north", "south", "west"], namespaces=True)
    proxy = sites.switch.start(
        f"{sys.executable} -m interop.support.http_proxy --host 10.77.0.254 --login west:secret", folder, "proxy.log"
    )
    sites.wait(lambda: "listening" in (folder / "proxy.log").read_text() or proxy.poll())
    assert proxy.poll() is None, (folder / "proxy.log").read_text()
    west = sites.sites[2]
    west.variables["HTTPS_PROXY"] = "http://west:secret@10.77.0.254:3128"
    west.host("nft add chain inet firewall outgoing '{ type filter hook output priority 0; policy drop; }'")
    for rule in ("oif lo accept", "ip daddr 10.77.0.254 accept"):
        west.host(f"nft add rule inet firewall outgoing {rule}")
    sites.found_and_serve(settings="slots = 2\n")
    return sites


def test_two_studies_run_side_by_side_and_outsiders_learn_nothing(consortium):
    north, south, west = consortium.sites
    for site in consortium.sites:
        for name in ("cardio", "other"):
            (site.folder / "datasets" / name).mkdir(parents=True)
        (site.folder / "datasets" / "other" / "secret.txt").write_text("secret")
    south("study", "new", "secret-plan", "--sites", "west", "--dataset", "cardio")
    script = south.study_dir("secret-plan") / "program" / "train.py"
    script.write_text(NOSY_SCRIPT.format(site=str(south.folder)) + script.read_text())
    edit(south.study_dir("secret-plan") / "draft.toml", "max_rounds = 1", "max_rounds = 30")
    south("study", "propose", "secret-plan")
    consortium.propose(north, "open-plan", "--sites", "west", rounds=30)
    names = "secret-plan", "open-plan"
    consortium.wait(lambda: all(f"proposes the study {name}." in west.service.said for name in names))
    # West approves both at once, so that the first run cannot end before the second one has begun.
    for command in [west.start("study", "approve", name, given="y\n") for name in names]:
        command.ends()
    runs = [west.study(name).runs[0] for name in names]
    consortium.wait(lambda: west.store and all(run.status == "running" for run in runs))

    # South is in the roster, and asks north for the files and the chain of a run that it is not part of.
    attempt = runs[1].last_deployed
    requests = [
        {"type": "file", "file": file, **attempt.reference}
        for file in ("script", "first model", "record", "best model")
    ] + [{"type": "tunnel", "name": f"{kind}/{attempt.id}"} for kind in ("chain", "peer")]
    answers = south("python", "-c", PROBE, north.store.site.id, "10.77.0.1", PORT, json.dumps(requests))
    assert answers.count("refused: The site does not have the file.") == 4
    assert answers.count("refused: The contacted site does not currently offer the requested connection") == 2

    for name, other in (("secret-plan", south), ("open-plan", north)):
        run = consortium.wait_for_results(name, [west, other]).runs[0]
        assert run.status == "finished"
        models = [site.study_dir(name) / "runs" / "main" / "best_model.safetensors" for site in (west, other)]
        assert models[0].read_bytes() == models[1].read_bytes()

    # North has relayed all of the secret study.
    stored = [path for path in north.folder.rglob("*") if path.is_file()]
    for secret in ("secret-plan", runs[0].study.id):
        assert not [path for path in stored if secret in str(path) or secret.encode() in path.read_bytes()]
        assert secret not in north.service.said
    for site in consortium.sites:
        listening = {line.split()[3] for line in site.host("ss -ltnH").splitlines()}
        assert {address for address in listening if not address.startswith("127.")} == {site.address} - {""}


def test_an_edit_after_the_review_is_refused(consortium):
    north, south, _ = consortium.sites
    consortium.propose(north, "edited", "--sites", "south")
    consortium.wait(lambda: "proposes the study edited." in south.service.said)
    assert "needs your review: studies/edited/REVIEW.md" in south("study")
    code = re.search("`(.*)`", (south.study_dir("edited") / "REVIEW.md").read_text())[1]
    script = north.study_dir("edited") / "program" / "train.py"
    script.write_text(script.read_text() + "\n# Nobody has read this line.\n")
    replaced = f"edited-{north.study('edited').id[:8]}"
    north("study", "propose", "edited")
    consortium.wait(lambda: south.service.said.count("proposes the study edited") == 2 and south.study(replaced))
    assert south.study("edited").id == north.study("edited").id

    assert "is declined, so there is nothing to approve" in south("study", "approve", replaced, "--yes", code, code=1)
    assert "The review document has changed" in south("study", "approve", "edited", "--yes", code, code=1)
    assert all(south.store.site.id in south.study(name).missing_approvals for name in (replaced, "edited"))
    south("study", "decline", "edited", "--reason", "Changed after the review.")
    consortium.wait(lambda: north.study("edited").status == "declined")
    assert "declined by south: Changed after the review." in north("study")


def test_killing_the_services_at_each_step_gives_exactly_one_contract(consortium):
    north, south, _ = consortium.sites
    consortium.propose(south, "crashes", "--sites", "north")
    consortium.wait(lambda: "proposes the study crashes." in north.service.said)
    for site in (north, south):
        site.kill_service()
    north("study", "approve", "crashes", given="y\n")

    def restart_killed_services():
        for site in (north, south):
            if site.service.process.poll() is not None:
                assert site.service.process.returncode == -signal.SIGKILL, site.service.said
                site.service = site.start("python", "-c", KILLED_SERVICE, site.folder.parent / "steps", "serve")
        return all(site.has_results("crashes") for site in (north, south))

    consortium.wait(restart_killed_services)
    member_steps = {"join", "signature", "invitations", "completion"}
    for site, kinds in ((north, member_steps), (south, member_steps | {"start", "deployment"})):
        steps = {*(site.folder.parent / "steps").read_text().splitlines()}
        assert steps >= {f"{when} {kind}" for kind in kinds for when in ("before", "after")}
        (run,) = site.study("crashes").runs
        assert run.status == "finished"
        assert len([item for attempt in run.attempts for item in site.store.find(Deployment, attempt.id)]) == 1
        assert len(site.store.find(Join, run.finished.id)) == 2
        assert [path.name for path in run.directory.parent.iterdir()] == ["main"]
        assert "Audit passed" in site.inside("studies/crashes/runs/main")("audit")
