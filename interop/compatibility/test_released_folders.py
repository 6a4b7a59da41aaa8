"""Folders that an earlier release left during training resume, keep their statements, and honor their open ticket.

released/README.md describes the archives. They run unchanged in a network namespace, where their ports are always free.
"""

import json
import tarfile
import time
from contextlib import ExitStack, contextmanager

import pytest

from interop.compatibility.released_folders_support import ARCHIVES, CLOCK
from interop.released.make_folders import FIRST_ROUNDS, MORE_ROUNDS
from interop.support.cli_runner import Site
from interop.support.fork_server.popen import separate_fork_server
from interop.support.namespaces import Namespace, require_tools
from swarmp2p.common.home import key_of
from swarmp2p.control.terms.document_store import BallotAndInvitationStore
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.control.terms.manifest_file import load_manifest

assert ARCHIVES
SHARE = ("--share-results", "table", "--share-local-model")
LONG_ARCHIVES = ("714c5f95", "116b3d5b")


@contextmanager
def open_sites(tmp_path, path):
    """Unpack an archive, and yield the terminals of its founder, its partner and the holder of its open ticket."""
    require_tools()
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    mail, clock = tmp_path / "mail", tmp_path / "clock"
    next_day = int((mail / "time.txt").read_text()) + SECONDS_PER_DAY
    clock.mkdir()
    (clock / "sitecustomize.py").write_text(CLOCK.format(offset=next_day - time.time()))

    with separate_fork_server(PYTHONPATH=str(clock)), Namespace() as host, ExitStack() as stack:
        sites = [Site(stack, tmp_path / name, within=host.within) for name in ("founder", "partner", "west")]
        for site in sites:
            site.variables["PYTHONPATH"] = str(clock)
        for site in sites[:2]:
            site.cd("heart")
        yield sites


@pytest.mark.parametrize(
    "path",
    [pytest.param(path, marks=pytest.mark.long) if path.name[:8] in LONG_ARCHIVES else path for path in ARCHIVES],
    ids=lambda path: path.name.partition(".")[0],
)
def test_folders_resume_admit_the_holder_of_a_ticket_and_finish(tmp_path, path):
    with open_sites(tmp_path, path) as (founder, partner, west):
        mail = tmp_path / "mail"
        then, statements = (json.loads((mail / name).read_text()) for name in ("status.json", "sites.json"))
        node = founder.start("run", *SHARE)
        accepting = west.start("accept", (mail / "ticket.txt").read_text(), "--yes")
        accepting.until("Waiting for existing members to sign your invitation")
        assert json.loads(founder("status", "--json"))["merged_rounds"] == then["merged_rounds"]
        assert_same_statements(json.loads(partner("sites", "--json")), statements)
        # The founder's node has signed a new statement, which must carry over its earlier results.
        restored = figures(json.loads(founder("sites", "--json")))
        unchanged = {key[1] for key, metrics in figures(statements).items() if restored.get(key) == metrics}
        assert unchanged == {each["member"] for each in statements["statements"]}

        papers = founder.folder / "me" / "papers"
        newcomer = key_of(west.folder / "heart" / "me").address
        invitations = {
            name: each
            for name, each in BallotAndInvitationStore(papers).documents().items()
            if isinstance(each, Invitation)
        }
        (name,) = (name for name, each in invitations.items() if each.invite.invitee == newcomer)
        partner("invite", "--sign", papers / f"{name}.json")
        accepting.ends()
        west.cd("heart")
        for other in [site.start("run", *SHARE) for site in (partner, west)]:
            other.ends()
        node.until("Saved the best model to")

        now = json.loads(founder("status", "--json"))
        assert then["merged_rounds"] < now["merged_rounds"] == FIRST_ROUNDS + MORE_ROUNDS
        assert len(now["members"]) == 3
        assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (founder, partner, west)}) == 1
        assert json.loads(founder("audit", "--json"))["finding"] is None
        table = json.loads(founder("sites", "--json"))
        assert {"founder", "south"} <= {each["name"] for each in table["statements"]}
        assert FIRST_ROUNDS + MORE_ROUNDS in {each["round"] for each in table["models"]}


@pytest.mark.long
@pytest.mark.needs("validator")
def test_a_released_project_moves_to_validators_and_finishes(tmp_path):
    with open_sites(tmp_path, ARCHIVES[0].with_name("116b3d5b.tar.xz")) as (founder, partner, _):
        before = load_manifest(partner.folder / "swarm.toml")
        node = founder.start("open", "--validators")
        running = partner.start("run")
        code = running.until(r"review (\S+) needs")[1]
        assert "is moving to another contract" in founder.start("status").ends(1)
        assert "run `swarmp2p accept` unless" in partner.start("check").ends(1)
        partner("accept", "--yes", code)
        for process in (node, running):
            process.until("Saved the best model to")
        assert load_manifest(partner.folder / "swarm.toml").chain_id != before.chain_id
        assert f"{FIRST_ROUNDS + MORE_ROUNDS} rounds merged" in partner("status")
        assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (founder, partner)}) == 1


def figures(table):
    """Return the metrics in the output of `sites --json`, by model and member.

    Intervals are computed from the statements at each reading, so their last binary digits depend on the release. The
    interval of the balanced accuracy is left out, because 232e26ef computed it too narrow for more than two classes.
    """
    found = {}
    for each in table["models"]:
        for row in each["sites"]:
            metrics = json.loads(json.dumps(row["metrics"]), parse_float=lambda text: round(float(text), 9))
            found[each["model"], row["member"]] = metrics | {"balanced accuracy": metrics["balanced accuracy"]["value"]}
    return found


def assert_same_statements(now, then):
    """Both members' statements are read, and give the figures that the earlier release showed."""
    assert len(then["statements"]) == 2
    assert {each["cid"] for each in now["statements"]} == {each["cid"] for each in then["statements"]}
    assert figures(now) == figures(then) != {}
