"""Releases, the way back and the management of an app from its home, with the real network and the embedded chain."""

import contextlib
import json
import math
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import trio

from interop.support.cli_runner import run_in_process, wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import (
    ConfigError,
    ContentUnavailable,
    FounderHome,
    LearnerFailed,
    SwarmError,
    load_merged_model,
    load_weights,
)
from swarmp2p.core.errors import BallotRefused
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.peer.hosting import ending, succession
from swarmp2p.peer.record import merged_models
from swarmp2p.peer.record.history_recorder import HistoryRecorder
from swarmp2p.peer.round import train
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes
from tests.peer.hosting.test_cofounders import found, wait_for_decision

pytestmark = [pytest.mark.integration, real_peers]


def allow_rounds(learners, limit):
    for learner in learners:
        learner.limit = limit


def count_of(model):
    return round(model.weights["rounds"][0])


def test_a_release_outlasts_the_rounds_and_a_rollback_returns_to_it(tmp_path, monkeypatch):
    monkeypatch.setattr(merged_models, "UNKNOWN_RELEASE_TIMEOUT", math.inf)
    learners = [CountingLearner(site, limit=1, best=99) for site in (1, 2)]
    with Homes(tmp_path) as homes:
        founder = homes.create(learners[0], members=2, rounds=None, sync_interval=1)
        with pytest.raises(ContentUnavailable, match="no latest model"):
            founder.release("untrained")
        south = homes.join("south", learners[1], founder.ticket("south"), max_storage_mb=1)
        homes.wait_for(1, "founder", "south")
        discarded = hash_file(south.export(tmp_path / "first.safetensors")).digest
        allow_rounds(learners, 2)
        homes.wait_for(2, "founder", "south")
        tested = next(founder.models())
        for peer in (founder, south):  # The record keeps its latest model, until a later round deletes that.
            wait_until(lambda peer=peer: peer._query_peer(lambda each: discarded not in each.context.record.heads))
        allow_rounds(learners, 5)
        homes.wait_for(5, "founder", "south")

        first = founder.release("v1", tested.cid)  # Three rounds have passed while the application tested it.
        followed = south.models("release")
        served = next(followed)
        assert (served.release, served.cid, served.training_round, count_of(served)) == ("v1", first.cid, 2, 2)
        assert founder.release("v1", tested.cid) == first
        for arguments, error, message in [
            (["v1"], ConfigError, "never changes its model"),
            (["best"], ConfigError, "Invalid name"),
            (["v2", str(tested.cid)[:-4] + "aaaa"], ContentUnavailable, "holds no model"),
        ]:
            with pytest.raises(error, match=message):
                founder.release(*arguments)
        with pytest.raises(ConfigError, match="Only a swarm's founder"):
            south.release("mine")
        with pytest.raises(ConfigError, match=r"no release has that name.*v1"):
            founder.roll_back("v7")
        with pytest.raises(ContentUnavailable, match="No member has kept"):
            founder.roll_back("good")
        assert founder.orders() == []
        for peer in (founder, south):
            with pytest.raises(ConfigError, match=r"no such model or release.*v1"):
                next(peer.models("v7"))
        wait_until(lambda: not any(tmp_path.glob(f"*/content/objects/{discarded.hex()}")))
        with pytest.raises(BallotRefused, match="round 1, because its model is not stored"):
            run_in_process(tmp_path, "vote", "rollback", 1, "--home", "south")
        assert not south.proposals()

        assert "The release v2 is" in run_in_process(tmp_path, "fleet", "--home", "founder", "--release", "v2")
        assert count_of(next(south.models("v2"))) == 5
        assert (next(followed).release, [each.name for each in south.releases()]) == ("v2", ["v1", "v2"])
        latest = load_merged_model(tmp_path / "south")
        assert (latest.cid, latest.round, latest.training_round, latest.release) == (south.head, 5, 5, None)
        hashed = hash_file(south.export(tmp_path / "v1.safetensors", "v1"))
        assert cid_text(hashed.digest, hashed.size) == str(first.cid)

        allow_rounds(learners, 0)
        assert "has returned to the release v1" in run_in_process(
            tmp_path, "fleet", "--home", "founder", "--rollback", "v1"
        )
        assert next(followed).release == "v1"
        homes.wait_for(2, "founder", "south")
        assert south.best == first.cid
        allow_rounds(learners, 3)
        homes.wait_for(3, "founder", "south")

    exported = json.loads(run_in_process(tmp_path, "export", "--home", "south", "--release", "v2", "--json"))
    assert (exported["release"], exported["training_round"]) == ("v2", 5)
    assert (
        load_weights(tmp_path / "model.safetensors")["rounds"] == load_weights(tmp_path / "south", "v2")["rounds"] == 5
    )
    with pytest.raises(ConfigError, match=r"no such model or release.*v1, v2"):
        load_weights(tmp_path / "south", "v3")

    with (tmp_path / "south/releases" / hashed.digest.hex()).open("r+b") as file:
        file.seek(-4, 2)
        file.write(b"junk")
    with pytest.raises(SwarmError, match=r"release v1 .* is damaged"):
        load_weights(tmp_path / "south", "release")
    with Homes(tmp_path) as again:
        again.address = homes.address
        again.create(learners[0])
        again.join("south", learners[1])
        wait_until(lambda: again.count("south", "release") == 2)


GOOD_ROUNDS, WRONG = 6, 7


class Site:
    """The entry `WRONG` holds what was learned from wrong labels. Only the site that has them likes it."""

    def __init__(self, site, weight, goes_wrong=False):
        self.site, self.rows, self.goes_wrong = site, weight, goes_wrong
        self.values = np.zeros(8)
        self.data_version = 0
        self.limit = GOOD_ROUNDS + 4

    @property
    def weight(self):
        return self.rows * (round(self.values.sum()) < self.limit)

    def train(self, interval):
        self.data_version = int(self.goes_wrong and round(self.values.sum()) >= GOOD_ROUNDS)
        self.values = self.values + np.eye(8)[WRONG if self.data_version else self.site]

    def evaluate(self):
        good, wrong = self.values[:WRONG].sum(), self.values[WRONG]
        return {"loss": 3 / (1 + wrong) if self.data_version else 0.2 + 0.5 / (1 + good) + 0.3 * wrong}

    def get_weights(self):
        return {"values": self.values}

    def set_weights(self, weights):
        self.values = np.array(weights["values"])


def test_after_a_revocation_one_rollback_removes_what_wrong_labels_have_taught(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(ending, "PAUSE_DELIVERY_TIMEOUT", math.inf)  # The revoked member never learns of the pause.
    sites = {"south": Site(0, 100), "west": Site(1, 100), "east": Site(2, 800, goes_wrong=True)}
    initial = tmp_path / "initial.safetensors"
    write_weights(sites["south"].get_weights(), initial)

    def learned_wrongly(which):
        return load_weights(tmp_path / "south", which)["values"][WRONG]

    with Homes(tmp_path) as homes:  # A fleet's founder does not train, so it has to fetch the model.
        founder = homes.create(None, initial_model=initial, members=3, rounds=100, metric="loss")
        peers = {name: homes.join(name, site, founder.ticket(name)) for name, site in sites.items()}
        peers["south"].wait_for_round(GOOD_ROUNDS + 3)
        wait_until(lambda: learned_wrongly("best") > 1)

        def list_good_rounds():
            return {each.name: each.last_good_round for each in FounderHome(tmp_path / "founder").members()}

        wait_until(lambda: list_good_rounds() == {"founder": None, "south": 6, "west": 6, "east": None})
        assert "is far worse than an earlier one for" in caplog.text
        assert "south (round 6)" in run_in_process(tmp_path, "fleet", "--home", "founder", "--members")
        sites["south"].limit = sites["west"].limit = GOOD_ROUNDS
        peers["south"].close()  # It still keeps that model after a restart.
        south = homes.join("south", sites["south"])

        founder.revoke("east")
        assert founder.roll_back().description == "return to the last good model, of round 6"
        wait_until(lambda: learned_wrongly("best") == learned_wrongly("latest") == 0)
        assert [order.state for order in founder.orders()] == ["done", "done"]
        assert load_merged_model(tmp_path / "south", "best").training_round == GOOD_ROUNDS
        sites["south"].limit = sites["west"].limit = GOOD_ROUNDS + 1
        wait_until(lambda: round(load_weights(tmp_path / "south", "latest")["values"].sum()) == GOOD_ROUNDS + 1)
        assert learned_wrongly("latest") == 0
        assert sorted(south.status().names.values()) == ["founder", "south", "west"]
        with pytest.raises(SwarmError, match=r"revoked|member"):
            peers["east"].run()
        with contextlib.suppress(SwarmError):
            peers["east"].close()


def test_a_swarm_without_validation_ends_with_its_latest_model_after_a_rollback(tmp_path):
    learner = CountingLearner(1, limit=1)
    learner.evaluate = lambda: None
    with Homes(tmp_path) as homes:
        founder = homes.create(learner, members=1, rounds=4, sync_interval=1)
        homes.wait_for(1, "founder")
        founder.release("v1")
        learner.limit = 2
        homes.wait_for(2, "founder")
        learner.limit = 0
        founder.roll_back("v1")
        homes.wait_for(1, "founder")
        wait_until(lambda: [order.state for order in founder.orders()] == ["done"])
        learner.limit = 9
        result = founder.run()
    assert (result.best, result.is_best_judged) == (result.head, False)
    assert load_weights(tmp_path / "founder")["rounds"] == 3


@pytest.mark.parametrize("way", ["start_from", "roll_back"])
def test_a_return_to_a_release_keeps_its_contributions(tmp_path, way):
    learner = CountingLearner(1, limit=2, best=99)
    with Homes(tmp_path) as homes:
        founder = homes.create(learner, members=1, rounds=None, sync_interval=1)
        homes.wait_for(2, "founder")
        founder.release("v1")
        learner.limit = 4
        homes.wait_for(4, "founder")
        founder.close()
        for record in tmp_path.glob("founder/record/*"):  # The record may lag behind by any number of rounds.
            record.unlink()

        learner = CountingLearner(1, limit=0, best=99)
        start_from = "default:v1" if way == "start_from" else "default"
        founder = homes.create(learner, experiment="next", start_from=start_from, rounds=1)
        if way == "roll_back":  # The release is now from an earlier contract.
            founder.roll_back("v1")
            wait_until(lambda: [order.state for order in founder.orders()] == ["done"])
        learner.limit = 9
        (contribution,) = founder.run().contributions
        assert homes.count("founder") == 3
    assert (contribution.merges, contribution.possible_merges) == (3, 3)


def test_a_release_keeps_its_contributions_although_the_record_lagged_at_a_rollback(tmp_path, monkeypatch):
    monkeypatch.setattr(HistoryRecorder, "_is_scan_due", lambda recorder: False)
    learner = CountingLearner(1, limit=1, best=99)
    with Homes(tmp_path) as homes:
        founder = homes.create(learner, members=1, rounds=3, sync_interval=1)
        homes.wait_for(1, "founder")
        founder.release("v1", "latest")
        learner.limit = 2
        homes.wait_for(2, "founder")
        founder.release("v2", "latest")
        learner.limit = 0
        for name in ("v1", "v2"):  # At the second rollback, the release is from an earlier contract.
            founder.roll_back(name)
            wait_until(lambda: all(order.state == "done" for order in founder.orders()))
        learner.limit = 9
        (contribution,) = founder.run().contributions
        assert homes.count("founder") == 3
    assert (contribution.merges, contribution.possible_merges) == (3, 3)


def test_a_running_app_gets_tickets_and_weight_limits_from_its_home(tmp_path):
    learners = [CountingLearner(site, limit=1) for site in (1, 3)]

    def weight_of(name):
        (key,) = (each.address for each in founder.members() if each.name == name)
        return founder._query_peer(lambda peer: peer.context.view.member(bytes.fromhex(key[2:])).weight)

    with Homes(tmp_path) as homes:
        founder = homes.create(learners[0], members=2, rounds=None, sync_interval=1)
        assert "pass its path to join()" in run_in_process(
            tmp_path, "fleet", "apac", "--home", "founder", "--max-weight", 20
        )
        ticket = tmp_path / "tickets/apac.ticket"
        home = FounderHome(tmp_path / "founder")
        assert home.ticket("apac") == ticket.read_text().strip() == founder.ticket("apac")
        with pytest.raises(ConfigError, match="limit_weight"):
            founder.ticket("apac", max_weight=30)
        with pytest.raises(ConfigError, match="exceeds the ticket's maximum of 20"):
            homes.join("apac", learners[1], ticket, weight=30)
        assert home.limit_weight("apac", 30).state == "done"
        apac = homes.join("apac", learners[1], ticket)
        homes.wait_for(1, "founder", "apac")
        assert weight_of("apac") == 30

        assert "counts at most 5" in run_in_process(tmp_path, "fleet", "--home", "founder", "--weight-limit", "apac", 5)
        allow_rounds(learners, 2)
        homes.wait_for(2, "founder", "apac")
        assert weight_of("apac") == 5

        apac.close()
        assert "apac" in home.limit_weight("apac", None).waits_for
        homes.join("apac", learners[1], weight=500)  # Its data has outgrown the limit while it was off.
        wait_until(lambda: [order.state for order in home.orders()] == ["done"])
        assert [each.max_weight for each in home.members()] == [None, None]
        with pytest.raises(ConfigError, match="only the founder manages"):
            FounderHome(tmp_path / "apac")


def test_a_member_whose_learner_exceeds_its_limit_trains_once_that_is_raised(tmp_path, monkeypatch):
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=9), members=2, rounds=1, sync_interval=1)
        ticket = founder.ticket("south", max_weight=5)
        with monkeypatch.context() as patch:
            patch.setattr(train, "WEIGHT_LIMIT_WAIT", 0)
            with pytest.raises(LearnerFailed, match="limit_weight"), Homes(tmp_path) as first_start:
                first_start.join("south", CountingLearner(2, limit=9), ticket).run()
        founder.limit_weight("south", 50)
        result = homes.join("south", CountingLearner(2, limit=9)).run()
    assert [each.merge_share for each in result.contributions] == pytest.approx([1 / 3, 2 / 3])


def test_no_order_is_lost_in_the_middle_of_a_rollback(tmp_path, monkeypatch):
    is_leaving, may_leave = threading.Event(), threading.Event()

    async def hold_back(*arguments):
        is_leaving.set()
        await trio.to_thread.run_sync(may_leave.wait)

    monkeypatch.setattr(succession, "record_released_merges", hold_back)
    learner = CountingLearner(1, limit=1)
    with Homes(tmp_path) as homes:
        founder = homes.create(learner, members=1, rounds=None, sync_interval=1)
        homes.callback(may_leave.set)
        homes.wait_for(1, "founder")
        founder.release("v1", "latest")
        founder.roll_back("v1")
        is_leaving.wait()
        assert [order.state for order in founder.orders()] == ["pending"]
        with pytest.raises(ConfigError, match="in the middle of a rollback"):
            founder.stop_swarm()
        may_leave.set()
        wait_until(lambda: [order.state for order in founder.orders()] == ["done"])
        founder.stop_swarm()
        assert founder.run().reason == "vote"


def test_co_founders_release_limit_and_return_only_together(tmp_path):
    learners = [CountingLearner(site, limit=1, best=99) for site in (1, 2)]
    with ThreadPoolExecutor() as pool, Homes(tmp_path) as homes:
        host, south = found(homes, pool, learners, members=2, rounds=None)
        homes.wait_for(1, "founder", "south")
        proposed = south.release("v1")
        allow_rounds(learners, 4)
        homes.wait_for(4, "founder", "south")
        decision = wait_for_decision(host, "release")
        assert (decision.id, str(proposed.cid) in decision.description) == (proposed.proposal, True)
        assert host.releases() == south.releases() == []
        host.sign(decision.id)  # By now, only its proposer has the model.
        assert count_of(next(host.models("v1"))) == 1

        assert "south to sign" in host.limit_weight("south", 7).waits_for
        south.sign(wait_for_decision(south, "limit").id)
        wait_until(lambda: [each.max_weight for each in host.members()] == [None, 7])

        allow_rounds(learners, 0)
        assert "south to sign" in host.roll_back("v1").waits_for
        assert wait_for_decision(south, "return").description.startswith("return to the release v1")
        assert homes.count("south") == 4
        south.roll_back("v1")
        homes.wait_for(1, "founder", "south")
