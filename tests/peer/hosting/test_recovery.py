"""A founder that is restored from an old backup. interop/acceptance/accept_lifecycle.py uses real processes."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from safetensors.numpy import save_file

from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner, genesis
from swarmp2p import NotAMember
from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.home import key_of
from swarmp2p.control.audit.record import load_record, record_path
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.control.terms.roster_facts import Move
from swarmp2p.core.types import VoteKind
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.files.saved_models import Merge, read_latest_merge
from swarmp2p.peer.hosting.accepted_models import list_accepted_models
from swarmp2p.peer.hosting.member_histories import MemberHistories
from swarmp2p.peer.hosting.ticket_messages import HistoryRequest, StandingRequest
from tests.cli.in_process import swarmp2p
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes

pytestmark = [pytest.mark.integration, real_peers]


def forge_history(home, terms=None):
    """Make a stopped member's record and saved model name a model of its own."""
    terms = terms or load_manifest(home / "swarm.toml")
    real = read_latest_merge(home, terms.contract)
    models = home / "models"
    for path in [*models.glob("latest-*"), *models.glob("merge-*")]:
        path.unlink()
    save_file({name: values + 666 for name, values in genesis().items()}, models / "forged")
    digest = hash_file(models / "forged").digest.hex()
    (models / "forged").rename(models / f"latest-{99:012}-{digest}")
    (models / f"merge-{terms.contract.hex()}-99-99-{digest}").touch()
    record = record_path(home, terms)
    assert real.digest.hex() in record.read_text()
    record.write_text(record.read_text().replace(real.digest.hex(), digest))


def has_recorded_latest(home, terms=None):
    terms = terms or load_manifest(home / "swarm.toml")
    path = record_path(home, terms)
    return path.exists() and read_latest_merge(home, terms.contract).digest.hex() in path.read_text()


def restore(folder):
    shutil.rmtree(folder / "founder")
    shutil.copytree(folder / "backup", folder / "founder", ignore=shutil.ignore_patterns("content", "journal.sqlite*"))


def test_a_backup_from_before_any_ticket_recovers_despite_a_forged_history(tmp_path, caplog, capsys):
    settings = {"members": 2, "rounds": 3}
    learner = CountingLearner(2, limit=2)
    with Homes(tmp_path) as homes, ThreadPoolExecutor() as pool:
        homes.create(CountingLearner(1, limit=2), **settings).close()
        shutil.copytree(tmp_path / "founder", tmp_path / "backup")
        founder = homes.create(CountingLearner(1, limit=2))
        founder.ticket("stolen")
        founder.revoke("stolen")
        peers = [
            homes.join("liar", None, founder.ticket("liar")),
            homes.join("south", learner, founder.ticket("south")),
        ]
        homes.wait_for(2, "south", "liar")
        wait_until(lambda: has_recorded_latest(tmp_path / "south") and has_recorded_latest(tmp_path / "liar"))
        for peer in (*peers, founder):
            peer.close()
        check_proofs(tmp_path / "south")
        forge_history(tmp_path / "liar")
        restore(tmp_path)

        founder = homes.create(CountingLearner(1, limit=9), **settings)
        liar = pool.submit(homes.join, "liar", None, timeout=WATCHDOG_SECONDS)
        wait_until(lambda: "Ignoring a file from liar" in caplog.text)
        assert "This founder is out of date" not in caplog.text
        learner.limit = 9
        south = pool.submit(homes.join, "south", learner, timeout=WATCHDOG_SECONDS)
        wait_until(lambda: "This founder is out of date" in caplog.text)
        assert swarmp2p(tmp_path, "check", "--home", "founder") == 1
        assert "swarmp2p fleet --recover" in capsys.readouterr().out
        assert homes.count("south") == 2

        assert swarmp2p(tmp_path, "fleet", "--recover", "--home", "founder") == 0
        assert south.result().run().rounds == liar.result().run().rounds == founder.run().rounds == 3
        assert homes.count("founder") == 3
        assert "revoke stolen" in [order.description for order in founder.orders()]
    assert swarmp2p(tmp_path, "check", "--home", "founder") == 0
    lost = load_manifest(tmp_path / "founder/experiments/default.1/swarm.toml")
    assert load_record(record_path(tmp_path / "founder", lost), lost).history.view.merged_rounds == 2


def check_proofs(home):
    terms = load_manifest(home / "swarm.toml")
    record = load_record(record_path(home, terms), terms)
    recorded = read_latest_merge(home, terms.contract)
    later = Merge(3, 3, b"x" * 32)
    first = Merge(9, 9, record.audit.rounds[0].merged)
    for colluders, claims, newest in (
        (0, [later], recorded),
        (1, [later, later._replace(merges=99)], later),
        (1, [later, later._replace(digest=b"y" * 32)], recorded),
        (2, [later, later], recorded),
        (1, [first, first], recorded),
    ):
        assert list_accepted_models(replace(terms, f=colluders), record, claims)[0] == newest


@pytest.mark.long
@pytest.mark.parametrize("lost", ["experiment", "repeated experiment", "rounds before a move", "end"])
def test_a_running_member_supplies_what_the_backup_lacks(tmp_path, lost):
    second = {"experiment": "second", "start_from": "default"}
    learner = CountingLearner(2, limit=1)
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=1), members=2, rounds=3 if lost == "end" else None)
        homes.join("south", learner, founder.ticket("south"))
        homes.wait_for(1, "founder", "south")
        founder.close()
        shutil.copytree(tmp_path / "founder", tmp_path / "backup")
        learner.limit = 3
        founder = homes.create(CountingLearner(1, limit=3), **second if "experiment" in lost else {})
        homes.wait_for(3, "founder", "south")
        wait_until(lambda: has_recorded_latest(tmp_path / "south"))
        founder.close()
        restore(tmp_path)

        options = second if lost in ("repeated experiment", "rounds before a move") else {}
        own = CountingLearner(1, limit=0)
        founder = homes.create(own, recover=True, **options)
        if lost == "end":
            wait_until(lambda: homes.count("founder/recovered_model.safetensors") == 3)
            founder.close()
            homes.create(own, recover=True, rounds=4)
        homes.wait_for(3, "founder")
        own.limit = learner.limit = 4
        homes.wait_for(4, "founder", "south")
        assert current_experiment(tmp_path / "founder") == ("default" if lost == "end" else "second")


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
def test_a_founder_stops_asking_for_a_recovery_once_its_new_experiment_has_merged(tmp_path, caplog, restarts):
    second = {"experiment": "second", "start_from": "default", "members": 2}
    own, learner = CountingLearner(1, limit=0), CountingLearner(2, limit=1)
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=1), members=2, rounds=None)
        south = homes.join("south", learner, founder.ticket("south"))
        homes.wait_for(1, "founder", "south")
        founder.close()
        shutil.copytree(tmp_path / "founder", tmp_path / "backup")
        learner.limit = 3
        founder = homes.create(CountingLearner(1, limit=3))
        homes.wait_for(3, "founder", "south")
        wait_until(lambda: has_recorded_latest(tmp_path / "south"))
        founder.close()
        restore(tmp_path)

        founder = homes.create(own, **second)
        wait_until(lambda: "This founder is out of date" in caplog.text)
        assert swarmp2p(tmp_path, "check", "--home", "founder") == 1
        if restarts:
            south.close()
            founder.close()
            founder = homes.create(own, **second)
        own.limit = 2
        homes.join("north", CountingLearner(2, limit=2), founder.ticket("north"))
        wait_until(lambda: "can no longer recover" in caplog.text)
        assert swarmp2p(tmp_path, "check", "--home", "founder") == 0
        if restarts:
            homes.join("south", learner)
        homes.wait_for(2, "founder", "north", "south")
        assert "continues after round 1, but this member has the model of round 3" in caplog.text
        assert homes.count("south", experiment="default") == 3


def test_a_later_roster_refutes_a_report_with_the_terms_of_another_swarm(tmp_path):
    with Homes(tmp_path) as homes:
        homes.create(CountingLearner(1, limit=0), members=2)
    home = tmp_path / "founder"
    terms = load_manifest(home / "swarm.toml")
    site = SimpleNamespace(home=SimpleNamespace(path=home), roster=RosterFile(), revoked=set())
    ctx = SimpleNamespace(site=site, manifest=terms)
    histories = MemberHistories(ctx, None)
    lost = b"l" * 20

    async def report(member, contract):
        assert await histories.asks(member, StandingRequest(contract.hex()))
        text = render(replace(terms, contract=contract))
        await histories.answer(
            member, HistoryRequest(text, "lost", ctx.site.roster.current.digest, [], [], 9, "6" * 64, 9)
        )

    trio.run(report, b"a" * 20, lost)
    trio.run(report, b"b" * 20, lost)
    assert histories.newest.terms.contract == lost
    ctx.site.roster.sign([Move(1, terms.contract, lost, "lost", "7" * 64, is_ordered=True)], key_of(home))
    trio.run(report, b"c" * 20, b"n" * 20)
    assert histories.newest is None


@pytest.mark.long
@pytest.mark.parametrize("has_next_part", [False, True])
def test_a_member_that_a_vote_has_expelled_since_the_backup_stays_out(tmp_path, caplog, has_next_part):
    with Homes(tmp_path) as homes, ThreadPoolExecutor() as pool:
        homes.create(CountingLearner(1, limit=2), members=2, rounds=3).close()
        shutil.copytree(tmp_path / "founder", tmp_path / "backup")
        learners = CountingLearner(1, limit=2), CountingLearner(2, limit=2)
        founder = homes.create(learners[0], rounds=9)
        screen = homes.join("screen", None, founder.ticket("screen"))
        south = homes.join("south", learners[1], founder.ticket("south"))
        homes.wait_for(2, "south", "screen")
        wait_until(lambda: has_recorded_latest(tmp_path / "screen"))
        screen.close()
        terms = load_manifest(tmp_path / "south/swarm.toml")
        for peer in (founder, south):
            peer.propose(VoteKind.EXPEL, target=key_of(tmp_path / "screen").address)
        wait_until(lambda: load_record(record_path(tmp_path / "south", terms), terms).history.view.ballot)
        if has_next_part:
            learners[0].limit = learners[1].limit = 4
            homes.wait_for(4, "south")
            wait_until(lambda: has_recorded_latest(tmp_path / "south"))
        south.close()
        founder.close()
        restore(tmp_path)

        homes.create(CountingLearner(1, limit=0))
        expelled = pool.submit(homes.join, "screen", None, timeout=WATCHDOG_SECONDS)
        wait_until(lambda: "This founder is out of date" in caplog.text)
        started = pool.submit(homes.join, "south", learners[1], timeout=WATCHDOG_SECONDS)
        assert swarmp2p(tmp_path, "fleet", "--recover", "--home", "founder") == 0
        started.result()
        with pytest.raises(NotAMember):
            expelled.result()
        wait_until(lambda: homes.count("founder", "best") == 1)
