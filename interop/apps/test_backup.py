"""The files that docs/guides/operations/run-a-node.md lists for a backup are enough to restore every kind of home."""

import json
import re
import shutil
from contextlib import ExitStack

import pytest

from interop.released.make_hosted import FLEET_DRAFT, ROUNDS, found_fleet, start_device, start_fleet
from interop.support import embedded_app, mean_learner
from interop.support.backups import restore_from_backup
from interop.support.cli_runner import Site, edit, run_in_process, tickets_of
from interop.support.namespaces import Namespace, require_tools
from swarmp2p import load_weights
from swarmp2p.common.ports import free_ports
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.testing.local_swarm import local_swarm
from tools.revisions import ROOT

SPENT = LedgerEntry(noise=0.8, rate=0.05, steps=400)
TIMING = "timing.interval = 1\ntiming.collect_timeout = 10\ntiming.grace = 5\ntiming.merge_timeout = 10"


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
            restore_from_backup(users[name], sites[name].folder, sites[name].folder / "me")
            nodes[name] = sites[name].start("run")
            first = int(nodes[name].until(r"round number (\d+) ")[1])
            assert first >= merged
            nodes[name].until(r"(?s)(round number \d+ [^\n]*included 2.*){4}")
            assert "0.1 * error" in (sites[name].folder / "program" / "train.py").read_text()
            with (ledger := ledger_of(sites[name])).open():
                assert ledger.entries == [SPENT]

        west.start("accept", ticket, "--yes").until("Waiting for existing members to sign your invitation")
        assert json.loads(founder("audit", "--json"))["finding"] is None


@pytest.mark.long
def test_apps_are_restored_with_their_earlier_experiment(tmp_path):
    settings = {"members": 2, "listen": f"127.0.0.1:{free_ports(1)[0]}", "tickets": {"south": None}}
    with ExitStack() as stack:
        north, south = (Site(stack, tmp_path / name) for name in ("north", "south"))

        def train(rounds, **options):
            founder = north.start("python", embedded_app.__file__, json.dumps(settings | options | {"rounds": rounds}))
            ticket = founder.until(r"ticket south (\S+)\n")[1]
            member = south.start("python", embedded_app.__file__, json.dumps(options), ticket)
            assert len({re.search(rf"result {rounds} (\S+)", each.ends())[1] for each in (founder, member)}) == 1

        train(1)
        train(2, experiment="second")
        for rounds, site in ((3, north), (4, south)):  # The other one provides the model.
            restore_from_backup(site.folder, site.folder / "state", site.folder / "state")
            assert load_weights(site.folder / "state", "latest")["rounds"] >= 2
            train(rounds)
            assert load_weights(site.folder / "state", "latest", experiment="default")["rounds"] == 1


@pytest.mark.long
def test_a_device_and_then_the_founder_of_a_fleet_are_restored(tmp_path):
    with ExitStack() as stack:
        draft = FLEET_DRAFT.replace(f"max_rounds = {ROUNDS}", 'max_rounds = "unlimited"') + "timing.every = 2\n"
        node, (founder, press, lathe, spare) = found_fleet(stack, tmp_path, ROOT, draft)
        start_device(lathe)
        device = start_device(press)
        device.until("round number 1 ")
        device.kill()
        restore_from_backup(press.folder, press.folder, press.folder / "home")
        shutil.copy(mean_learner.__file__, press.folder)
        start_device(press).until("included 2")

        node.interrupt()
        restore_from_backup(founder.folder, founder.folder, founder.folder / ".swarmp2p")
        start_fleet(founder)
        start_device(spare).until("included 3")
        assert "Revoked lathe" in founder("fleet", "--revoke", "lathe")


@pytest.mark.long
def test_a_manually_invited_member_is_restored(tmp_path):
    with ExitStack() as stack:
        swarm = stack.enter_context(
            local_swarm(mean_learner.genesis(), ["ann", "bob"], folder=tmp_path, rounds=100_000, metric="accuracy")
        )
        site = Site(stack, tmp_path)
        shutil.copy(mean_learner.__file__, tmp_path)

        def start(name, *options):
            return site.start("run", "mean_learner:MeanLearner", "--home", name, "--listen", "127.0.0.1:0", *options)

        _, bob = (start(name, "--invitation", swarm.invitation(name)) for name in ("ann", "bob"))
        bob.until("round number 2 ")
        bob.kill()
        restore_from_backup(tmp_path / "bob", tmp_path / "bob", tmp_path / "bob")
        start("bob").until(r"(?s)(round number \d+ [^\n]*included 2.*){3}")
        assert json.loads(run_in_process(tmp_path, "audit", "swarm.toml", "--json"))["finding"] is None
