"""Revocations, renewals and orders in a fleet on the virtual clock."""

import logging
import time
from dataclasses import replace

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file, save_file

from swarmp2p import ConfigError, ContentUnavailable, InvitationRefused, NotAMember
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.types import Phase, Status, StopReason, VoteKind
from swarmp2p.peer.hosting import hosted_member, ticket_planning
from swarmp2p.peer.hosting.node_settings import NodeSettings
from tests.peer.hosting.virtual_fleet import FOUNDER, PACE, Stepper, open_fleet

pytestmark = pytest.mark.integration
MASKED = {"rule": "weighted_mean;wire=masked", "min_updates": 3}


def states(peer):
    return [(member.name, member.state) for member in peer.members()]


async def test_a_restored_founder_learns_from_its_members_which_tickets_are_dead(tmp_path, virtual_time):
    async with open_fleet(tmp_path) as fleet:
        tickets = {name: fleet.founder.ticket(name) for name in ("press", "lathe", "lost")}
        fleet.back_up("early")
        for name in ("press", "lathe"):
            await fleet.start(name, tickets[name])
        fleet.founder.ticket("lost", renew=True)
        fleet.founder.revoke("lathe")
        await fleet.merge(2)
        await fleet.restore("early")
        fleet.partition({FOUNDER, "thief"} & fleet.keys.keys())
        await fleet.start()
        fleet.partition(set())
        for name, reason in (("lathe", "revoked"), ("press", "different key"), ("lost", "expired")):
            assert await fleet.start("thief", tickets[name]) is None
            assert reason in str(fleet.errors["thief"])
        assert states(fleet.founder) == [
            (FOUNDER, "active"), ("lathe", "revoked"), ("lost", "ticket expired"), ("press", "active"),
        ]  # fmt: skip
        assert fleet.founder.revoke("press").state == "pending"
        await fleet.until(lambda: not fleet.is_connected(FOUNDER, "press"))


async def test_a_key_that_an_isolated_restored_founder_admits_is_dropped_when_a_member_returns(tmp_path, virtual_time):
    async with open_fleet(tmp_path) as fleet:
        ticket = fleet.founder.ticket("press")
        fleet.back_up("early")
        await fleet.start("press", ticket)
        await fleet.merge()
        await fleet.stop("press")
        await fleet.restore("early")
        await fleet.start()
        started_at = trio.current_time()
        assert await fleet.start("thief", ticket)
        assert trio.current_time() >= started_at + 20
        await fleet.start("press")
        await fleet.until(lambda: isinstance(fleet.errors.get("thief"), NotAMember))
        await fleet.merge()
        assert states(fleet.founder)[1:] == [("press", "revoked"), ("press", "active")]


async def test_a_key_that_is_revoked_before_it_enrolls_is_expelled(tmp_path, virtual_time, monkeypatch):
    async with open_fleet(tmp_path, "press") as fleet:
        with monkeypatch.context() as patch:
            patch.setattr(hosted_member, "_open_reach", lambda *_: (_ for _ in ()).throw(ConfigError("Port taken.")))
            assert await fleet.join("lathe") is None
        assert states(fleet.founder)[1] == ("lathe", "not enrolled")
        with pytest.raises(ConfigError, match="replace"):
            fleet.founder.ticket("lathe", renew=True)
        fleet.founder.revoke("lathe")
        await fleet.until(lambda: fleet.founder.orders()[0].state == "done")
        assert fleet.swarm.chain.model.member_of(fleet.address("lathe")).status is Status.BARRED
        assert await fleet.start("lathe") is None
        assert "revoked" in str(fleet.errors["lathe"])


async def test_a_revocation_passes_between_members_and_survives_their_restart(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "press", "drill", "lathe") as fleet:
        fleet.blocks_votes = True
        await fleet.stop("drill")
        await fleet.steal("lathe")
        fleet.founder.revoke("lathe")
        await fleet.until(lambda: not fleet.is_connected("press", "lathe"))
        await fleet.stop()
        await fleet.restart("press")
        await trio.sleep(10)
        assert not fleet.is_connected("press", "lathe")
        await fleet.start("drill")
        await trio.sleep(10)
        await fleet.merge()
        assert not fleet.swarm.network.neighbours(fleet.address("lathe"))
        fleet.blocks_votes = False
        await fleet.start()
        await fleet.until(lambda: not fleet.founder.status().pending_orders)


async def test_a_revoked_validator_that_the_chain_still_needs_gets_no_model(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "lathe") as fleet:
        lathe = fleet.peers["lathe"].context
        founder = fleet.founder.context
        founder.hooks = replace(founder.hooks, departing_validators=lambda *_: frozenset([lathe.store.me]))
        files = [fleet.founder.context.content.put(data) for data in (b"before", b"after")]
        await lathe.fetcher.fetch_file(files[0].digest, files[0].size)
        fleet.founder.revoke("lathe")
        await trio.sleep(2)
        assert fleet.is_connected(FOUNDER, "lathe")
        assert fleet.founder.context.content.has(files[1].digest)
        with pytest.raises(ContentUnavailable):
            await lathe.fetcher.fetch_file(files[1].digest, files[1].size)


async def test_a_masked_fleet_waits_for_the_replacement_of_a_revoked_device(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "press", "drill", "lathe", founder_trains=False, **MASKED) as fleet:
        ticket = fleet.founder.replace("lathe", max_weight=7)
        assert fleet.founder.ticket("lathe") == ticket
        await trio.sleep(10 * PACE)
        assert fleet.view.phase is Phase.COLLECTING
        assert "1 more update" in fleet.founder.status().wait_reason
        assert isinstance(fleet.errors["lathe"], NotAMember)
        await fleet.start("new-card", ticket)
        await fleet.merge()
        old, new = (member for member in fleet.peers["press"].members() if member.name == "lathe")
        assert (old.state, old.expires, new.state) == ("revoked", None, "active")
        assert (new.address, new.last_round) == (fleet.peers["new-card"].address, fleet.view.head_round)
        assert fleet.view.member(fleet.address("new-card")).max_weight == 7


async def test_members_without_a_learner_make_the_swarm_wait(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "press", "drill", founder_trains=False) as fleet:
        for name in ("press", "drill"):
            await fleet.restart(name, learner=None)
        await trio.sleep(10 * PACE)
        assert fleet.view.phase is Phase.COLLECTING
        assert "press (this member, has no new data, or cannot train)" in fleet.peers["press"].status().wait_reason
        for name in ("press", "drill"):
            await fleet.restart(name)
        await fleet.merge()


async def test_a_masked_swarm_with_nothing_to_train_stops(tmp_path, virtual_time, monkeypatch):
    monkeypatch.setattr(Stepper, "finished", True)
    async with open_fleet(tmp_path, **MASKED, members=3) as fleet:
        for name in ("press", "drill"):
            assert fleet.view.phase is Phase.COLLECTING
            await fleet.join(name)
        await fleet.until(lambda: fleet.view.phase is Phase.STOPPED)


@pytest.mark.parametrize("is_running", [False, True])
async def test_a_device_fetches_a_renewal_that_was_granted_in_its_absence(tmp_path, virtual_time, is_running):
    async with open_fleet(tmp_path, "press") as fleet:
        await fleet.start("lathe", fleet.founder.ticket("lathe", days=100 / SECONDS_PER_DAY))
        await fleet.merge()
        fleet.partition({"lathe"}) if is_running else await fleet.stop("lathe")
        await trio.sleep(120)
        assert ("lathe", "expired") in states(fleet.founder)
        if not is_running:
            assert await fleet.start("lathe") is None
            assert isinstance(fleet.errors["lathe"], InvitationRefused)
        assert fleet.founder.extend_memberships(30).waits_for == "lathe to reach the founder"
        fleet.partition(set()) if is_running else await fleet.start("lathe")
        await fleet.until(lambda: fleet.view.included.bit_count() == 3)
        assert fleet.founder.orders()[-1].state == "done"


async def test_only_memberships_without_a_stated_duration_renew_themselves(tmp_path, virtual_time, monkeypatch):
    seconds = 60
    monkeypatch.setattr(NodeSettings.__init__, "__defaults__", with_default_days(seconds / SECONDS_PER_DAY))
    assert ticket_planning.plan_ticket({}, "any", False).days * SECONDS_PER_DAY == pytest.approx(seconds)
    async with open_fleet(tmp_path, "press", "drill") as fleet:
        await fleet.start("guest", fleet.founder.ticket("guest", days=seconds / SECONDS_PER_DAY))
        await fleet.stop("drill")
        await trio.sleep(2 * seconds)
        assert await fleet.start("drill")
        await fleet.until(
            lambda: len({"guest", "drill"} & {member.name for member in fleet.peers["drill"].members()}) == 2
        )
        expiries = {member.name: member.expires.timestamp() > time.time() for member in fleet.peers["drill"].members()}
        assert expiries == {FOUNDER: True, "press": True, "drill": True, "guest": False}


def with_default_days(days):
    return tuple(days if value == 365.0 else value for value in NodeSettings.__init__.__defaults__)


async def test_an_order_says_whom_it_waits_for_and_is_never_repeated(tmp_path, virtual_time, caplog, monkeypatch):
    monkeypatch.setattr("swarmp2p.peer.status.status_text.FIRST_WAIT_REMINDER_DELAY", 10)
    async with open_fleet(tmp_path, "press", "lathe") as fleet:
        for name in ("press", "lathe"):
            await fleet.stop(name)
        with pytest.raises(ConfigError, match="not stopped"):
            fleet.founder.continue_swarm()
        assert fleet.founder.stop_swarm().state == "pending"
        with caplog.at_level(logging.WARNING):
            await trio.sleep(15)
        (sentence,) = fleet.founder.status().pending_orders
        assert "2 members to vote" in sentence
        assert "lathe (not connected), press (not connected), founder" in sentence
        assert sentence in caplog.text
        fleet.back_up("with-order")
        await fleet.start("press")
        assert (await fleet.founder.run()).reason == "vote"

        for peer in fleet.peers.values():
            await peer.propose(VoteKind.REOPEN, arg=100)
        await fleet.merge()
        await fleet.restore("with-order")
        await fleet.start("lathe")
        await fleet.start()
        await fleet.merge(3)
        assert [(order.action, order.state) for order in fleet.founder.orders()] == [("stop", "done")]


async def test_a_rollback_returns_to_the_best_model_once_even_after_another_vote(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "press", "drill", "lathe") as fleet:
        await fleet.merge()
        for learner in fleet.learners.values():
            learner.step = -100
        await fleet.merge(2)
        best = fleet.view.best_round
        for learner in fleet.learners.values():
            learner.step = 1
        fleet.founder.revoke("lathe")
        assert fleet.founder.roll_back().waits_for == "the expulsion of lathe"
        await fleet.until(lambda: fleet.founder.orders()[-1].state == "done")
        assert fleet.view.head_round == best
        with pytest.raises(ConfigError, match="is the best"):
            fleet.founder.roll_back()
        await fleet.merge(3)
        assert fleet.view.ballot == 2
        assert fleet.learners["press"].value[0] > 0


class PersonalStepper(Stepper):
    """A learner whose best model is that of round 2. Its personal weight counts its rounds of training."""

    def __init__(self):
        super().__init__()
        self.own = np.zeros(1, np.float32)
        self.starts = []

    def train(self, interval):
        self.starts.append((self.value[0], self.own[0]))
        self.own = self.own + 1
        super().train(interval)

    def evaluate(self):
        return -abs(float(self.value[0]) - 2)

    def save_personal_weights(self, path):
        save_file({"own": self.own}, path)
        return True

    def load_personal_weights(self, path):
        self.own = load_file(path)["own"]


async def test_a_rollback_returns_to_the_personal_layers_of_the_best_model(tmp_path, virtual_time):
    async with open_fleet(tmp_path, founder_trains=False, members=2) as fleet:
        for name in "press", "lathe":
            fleet.learners[name] = PersonalStepper()
            await fleet.join(name)
        await fleet.merge(5)
        fleet.founder.roll_back()
        await fleet.until(lambda: fleet.founder.orders()[-1].state == "done")
        await fleet.merge(2)
    starts = fleet.learners["press"].starts
    assert starts.count((2, 2)) == 2
    assert all(shared == personal for shared, personal in starts)


async def test_an_order_to_roll_back_ends_when_a_newer_model_becomes_the_best(tmp_path, virtual_time, caplog):
    async with open_fleet(tmp_path, "press", "lathe", founder_trains=False) as fleet:
        for step in (-1.0, 10.0):
            for name in "press", "lathe":
                fleet.learners[name].step = step
            if step > 0:
                fleet.blocks_votes = True
                fleet.founder.roll_back()
            await fleet.merge(3)
        await fleet.until(lambda: fleet.founder.orders()[-1].state != "pending")
        assert fleet.founder.orders()[-1].state == "cancelled"
    assert "a newer model has become the best" in caplog.text


async def test_a_first_judgment_in_mid_run_keeps_a_best_model_that_members_have(tmp_path, virtual_time):
    async with open_fleet(tmp_path, members=3) as fleet:
        fleet.learners[FOUNDER].step = -1.0
        for name in "press", "lathe":
            fleet.learners[name] = Stepper(-1.0)
            fleet.learners[name].evaluate = lambda: None
            await fleet.join(name)
        await fleet.merge(4)
        assert not fleet.view.judged_round
        del fleet.learners["press"].evaluate
        await fleet.stop("lathe")
        await fleet.until(lambda: fleet.view.judged_round)
        assert fleet.view.best_round == fleet.view.judged_round


async def test_further_rounds_need_each_sites_own_approval(tmp_path, virtual_time):
    asked = []

    def approve_up_to(limit):
        return lambda terms: asked.append(terms.manifest.max_rounds) or terms.manifest.max_rounds <= limit

    async with open_fleet(tmp_path, rounds=2, members=3) as fleet:
        await fleet.join("press", approve=approve_up_to(10))
        await fleet.join("strict", approve=approve_up_to(2))
        assert (await fleet.founder.run()).reason == "max_rounds"
        with pytest.raises(ConfigError, match="all of its 2 rounds"):
            fleet.founder.continue_swarm()
        assert fleet.founder.continue_swarm(2).description == "continue to 4 rounds"
        assert (await fleet.founder.run()).rounds == 4
        assert asked == [2, 2, 4, 4]
        assert (fleet.learners["press"].rounds, fleet.learners["strict"].rounds) == (4, 2)

        await fleet.restart("strict")
        await fleet.restart("press")
        fleet.founder.continue_swarm(1)
        await trio.sleep(10 * PACE)
        assert fleet.view.stop_reason is StopReason.MAX_ROUNDS
        assert "approved 4 rounds" in fleet.peers["press"].status().trouble
        await fleet.restart("press", approve=approve_up_to(10))
        assert (await fleet.founder.run()).rounds == 5
        assert fleet.learners["strict"].rounds == 2


async def test_continuing_does_not_make_a_finished_learner_train(tmp_path, virtual_time):
    async with open_fleet(tmp_path, "press") as fleet:
        for learner in fleet.learners.values():
            learner.finished = True  # As after a spent privacy budget.
        await fleet.founder.run()
        fleet.founder.continue_swarm()
        assert (await fleet.founder.run()).reason == "vote"
        assert [learner.rounds for learner in fleet.learners.values()] == [1, 1]
        assert fleet.founder.orders()[-1].state == "done"


async def test_only_true_approves(tmp_path, virtual_time):
    async with open_fleet(tmp_path) as fleet:
        for answer in ("no", (False, "not masked"), 1, None):
            assert await fleet.join("site", approve=lambda terms, answer=answer: answer) is None
            assert isinstance(fleet.errors["site"], InvitationRefused)
        assert await fleet.join("site", approve=lambda terms: np.True_)
