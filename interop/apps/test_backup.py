"""The files that docs/guides/operations/run-a-node.md lists for a backup are enough to restore a member of a folder's
swarm.
"""

import json
import re
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.support.cli_runner import Site, edit, tickets_of
from interop.support.namespaces import Namespace, require_tools
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from tests.docs_support import rows

SPENT = LedgerEntry(noise=0.8, rate=0.05, steps=400)
TIMING = "timing.interval = 1\ntiming.collect_timeout = 10\ntiming.grace = 5\ntiming.merge_timeout = 10"


def restore_from_backup(site: Site, user: Path) -> None:
    """Copy the listed files, delete everything else of the `user` directory, and put the copies back."""
    patterns = [
        name
        for row in rows("guides/operations/run-a-node.md", "## Back up and restore")
        for name in re.findall("`(.+?)`", row[0])
    ]
    assert "me/key" in patterns
    backup = user.with_name(f"{user.name}-backup")
    for pattern in patterns:
        base = user if pattern.startswith("~/") else site.folder
        for path in base.glob(pattern.removeprefix("~/").rstrip("/")):
            copy = backup / path.relative_to(user)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copytree(path, copy, symlinks=True) if path.is_dir() else shutil.copy2(path, copy)
    shutil.rmtree(user)
    backup.rename(user)
    assert not [name for name in ("journal.sqlite", "content") if (site.folder / "me" / name).exists()]


def ledger_of(site: Site) -> Ledger:
    """Find a privacy ledger wherever this user's commands keep it."""
    program = "from swarmp2p.ml.privacy.ledger import Ledger; print(Ledger('ward').path.parent)"
    return Ledger("ward", site("python", "-c", program).strip())


@pytest.mark.long
def test_a_partner_and_then_the_founder_are_restored_and_train_on(tmp_path):
    require_tools()
    with Namespace() as host, ExitStack() as stack:
        users = {name: tmp_path / name for name in ("partner", "founder", "west")}
        sites = {name: Site(stack, user, within=host.within) for name, user in users.items()}
        partner, founder, west = sites.values()
        for site in (partner, founder):
            del site.variables["XDG_DATA_HOME"]
            with (ledger := ledger_of(site)).open():
                ledger.write(SPENT)
        founder("new", "heart", "--for", "numpy")
        edit(founder.cd("heart") / "draft.toml", "max_rounds = 20", "max_rounds = 100000")
        edit(founder.folder / "draft.toml", "timing.interval = 10", TIMING)
        nodes = {"founder": founder.start("open", "south", "--listen", "127.0.0.1:4001")}
        partner("accept", *tickets_of(nodes["founder"], "south"), "--yes")
        partner.cd("heart")
        nodes["partner"] = partner.start("run")
        nodes["partner"].until("round number 2 ")

        # The script in force is no longer the one that swarm.toml names, and a ticket is open.
        edit(founder.folder / "program" / "train.py", "0.5 * error", "0.1 * error")
        founder("vote", "program")
        nodes["partner"].until("is waiting for your approval")
        partner("accept", "--yes")
        for node in nodes.values():
            node.until(r"Switched to the new training script \(change 1\)")
        ticket = founder.start("invite", "--ticket", "west").until(r"accept (\S+)\n")[1]

        for name in ("partner", "founder"):
            merged = json.loads(founder("status", "--json"))["merged_rounds"]
            nodes[name].kill() if name == "partner" else nodes[name].interrupt()
            restore_from_backup(sites[name], users[name])
            nodes[name] = sites[name].start("run")
            first = int(nodes[name].until(r"round number (\d+) ")[1])
            assert first >= merged
            nodes[name].until(r"(?s)(round number \d+ [^\n]*included 2.*){4}")
            assert "0.1 * error" in (sites[name].folder / "program" / "train.py").read_text()
            with (ledger := ledger_of(sites[name])).open():
                assert ledger.entries == [SPENT]

        west.start("accept", ticket, "--yes").until("Waiting for existing members to sign your invitation")
        assert json.loads(founder("audit", "--json"))["finding"] is None
