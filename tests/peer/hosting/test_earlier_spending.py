"""A privacy budget belongs to the data, so neither a new key nor a new experiment renews it."""

import shutil
from types import SimpleNamespace

import pytest

from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import ConfigError, PrivacyBudget, SwarmPeer
from swarmp2p.common.ports import free_ports
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.peer.files.roster_file import ROSTER_FILE
from swarmp2p.peer.training.earlier_spending import require_earlier_spending_recorded
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.peer.hosting.homes import Homes
from tests.peer.hosting.test_recovery import has_recorded_latest, restore
from tests.peer.hosting.virtual_fleet import Stepper, open_fleet


class Spender(Stepper):
    """Records each update in a ledger, without the cost of real accounting."""

    def __init__(self, folder):
        super().__init__()
        self.privacy_budget = PrivacyBudget("ward", epsilon=3, folder=folder)
        self.ledger = Ledger("ward", folder)

    def privacy_spent(self):
        return None

    def belongs_to(self, swarm, member, updates):
        self.owner = swarm, member

    def note_update(self, round_):
        with self.ledger.open():
            self.ledger.write(LedgerEntry(1, 0.1, 20, *self.owner))

    def declare_new_data(self, error):
        assert str(self.ledger.path) in error.hint
        self.ledger.path.write_text(error.hint.partition("\n")[2])


@pytest.mark.integration
@pytest.mark.parametrize("has_backup", [True, False])
async def test_a_replacement_needs_the_ledger_or_new_data(tmp_path, virtual_time, has_backup):
    old = Spender(tmp_path / "old-ledgers")
    new = Spender(tmp_path / "new-ledgers")
    async with open_fleet(tmp_path, "drill", "lathe") as fleet:
        await fleet.join("press", learner=old)
        await fleet.until(lambda: fleet.founder.context.site.roster.current.private_updates)
        await fleet.stop("press")
        assert not await fleet.start("spare", fleet.founder.replace("press"), learner=new)
        assert "press has submitted" in str(fleet.errors["spare"])
        assert fleet.view.member(fleet.address("spare")) is None
        if has_backup:
            shutil.copy(old.ledger.path, new.ledger.path)
        else:
            new.declare_new_data(fleet.errors["spare"])
        assert await fleet.start("spare", learner=new)
        await fleet.until(lambda: new.rounds)


@pytest.mark.integration
async def test_the_roster_alone_tells_another_chain_which_members_have_spent(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "drill") as fleet:
        await fleet.join("press", learner=Spender(tmp_path / "ledgers"))
        await fleet.until(lambda: fleet.peers["drill"].context.site.roster.current.private_updates)
        roster = fleet.peers["drill"].context.site.roster.current
    learner = LearnerCapabilities(Spender(tmp_path / "empty"))
    terms = SimpleNamespace(contract=b"n" * 20, epsilon=3)
    require_earlier_spending_recorded(learner, terms, roster, fleet.address("drill"))
    with pytest.raises(ConfigError, match="press"):
        require_earlier_spending_recorded(learner, terms, roster, fleet.address("press"))


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
async def test_the_record_exposes_an_outdated_ledger_in_the_next_experiment(tmp_path, chain_url):
    options = {"members": 1, "rounds": 3, "epsilon": 3, "rpc": chain_url, "listen": f"127.0.0.1:{free_ports(1)[0]}"}

    async def train(experiment):
        learner = Spender(tmp_path)
        async with SwarmPeer.create(
            home=tmp_path / "home", learner=learner, experiment=experiment, metric="accuracy", **options
        ) as peer:
            await peer.run()
        return learner.ledger.path

    ledger = await train("first")
    complete = ledger.read_text()
    ledger.write_text(complete.splitlines(keepends=True)[0])
    (tmp_path / "home" / ROSTER_FILE).write_text('{"version": 1}')  # Release 0.4.0 signed nothing on budgets.
    with pytest.raises(ConfigError, match="at least 2 of the updates"):
        await train("second")
    ledger.write_text(complete)
    await train("second")


class CountingSpender(CountingLearner, Spender):
    def __init__(self, folder, limit):
        CountingLearner.__init__(self, 2, limit)
        self.privacy_budget = PrivacyBudget("ward", epsilon=3, folder=folder)
        self.ledger = Ledger("ward", folder)


@pytest.mark.long
@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("step", ["move", "recovery"])
def test_only_a_member_with_its_ledger_trains_after_the_chain_is_gone(tmp_path, chain_url, step):
    with Homes(tmp_path) as homes:
        homes.create(CountingSpender(tmp_path / "own", 2), members=2, rounds=None, epsilon=3).close()
        shutil.copytree(tmp_path / "founder", tmp_path / "backup")
        founder = homes.create(CountingSpender(tmp_path / "own", 2))
        south = homes.join("south", CountingSpender(tmp_path / "ledgers", 2), founder.ticket("south"))
        homes.wait_for(2, "founder", "south")
        wait_until(lambda: has_recorded_latest(tmp_path / "south") and has_recorded_latest(tmp_path / "founder"))
        south.close()
        founder.close()
        if step == "recovery":
            restore(tmp_path)
        move = {"experiment": "production", "rpc": chain_url, "start_from": "default"}
        homes.create(CountingSpender(tmp_path / "own", 3), **move if step == "move" else {"recover": True})
        with pytest.raises(ConfigError, match="at least 2 of the updates"):
            homes.join("south", CountingSpender(tmp_path / "empty", 3), timeout=WATCHDOG_SECONDS)
        homes.join("south", CountingSpender(tmp_path / "ledgers", 3))
        homes.wait_for(3, "founder", "south")
