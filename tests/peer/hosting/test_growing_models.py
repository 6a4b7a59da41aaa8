"""A rollout of a model with more classes or layers, and the deletion of the experiment before it."""

import logging
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from interop.support.cli_runner import run_in_process, wait_until
from interop.support.leftovers import find_traces, list_traces
from swarmp2p import ConfigError, SchemaMismatch, SwarmPeer, load_merged_model, load_weights
from swarmp2p.fleet import orders
from swarmp2p.peer.hosting import following, kept_models
from tests.peer.guest_support import real_peers
from tests.peer.hosting.classifier import Classifier, measure_accuracy
from tests.peer.hosting.homes import Homes

pytestmark = [pytest.mark.integration, real_peers]

OLD, NEW = ("card", "loan", "rate"), ("card", "fee", "loan", "pin", "rate")
SETTINGS = {"rounds": None, "sync_interval": 5, "every": 1}


@pytest.fixture(autouse=True)
def ask_often(monkeypatch):
    for name in ("FIRST_INQUIRY_DELAY", "OTHER_EXPERIMENT_INQUIRY_DELAY"):
        monkeypatch.setattr(following, name, 0.2)


def test_members_follow_a_grown_model_once_their_learners_fit(tmp_path, caplog):
    messages = []
    with ThreadPoolExecutor() as pool, Homes(tmp_path) as homes:
        founder = homes.create(Classifier(OLD), members=3, **SETTINGS)
        south, east = (homes.join(name, Classifier(OLD, 1), founder.ticket(name)) for name in ("south", "east"))
        founder.wait_for_round(1)
        first = founder.release("v1")
        assert [next(peer.models("v1")).cid for peer in (south, east)] == [first.cid] * 2

        south.close()
        restarted = pool.submit(homes.join, "south", Classifier(NEW, 1))  # This office gets the new code first.
        wait_until(lambda: "has more classes than the swarm's model" in caplog.text)
        founder.close()
        founder = homes.create(Classifier(NEW), experiment="more", start_from="default", on_message=messages.append)
        assert any(
            "Its classes are matched by name. These classes start untrained: fee, pin." in each for each in messages
        )
        grown = next(restarted.result().models())
        assert (grown.classes, measure_accuracy(grown, OLD)) == ([*NEW], 1)

        wait_until(lambda: "follows once it is restarted with a learner that fits" in str(east.status().last_error))
        assert "missing fee, pin" in caplog.text
        assert load_merged_model(tmp_path / "east").classes == [*OLD]
        assert founder.status().merged_rounds == 0  # Rounds without that office would forget its data.
        east.close()
        with pytest.raises(SchemaMismatch, match="missing fee, pin, rate"):
            homes.join("east", Classifier(OLD[:2], 2))
        east = homes.join("east", Classifier(NEW, 2))
        founder.wait_for_round(1)
        assert next(east.models("release")).cid == first.cid
        founder.release("v2", next(founder.models()).cid)
        assert measure_accuracy(next(east.models("v2")), NEW) == 1
        with pytest.raises(ConfigError, match='start_from="more:v1"'):
            founder.roll_back("v1")

        order = founder.delete_experiment("default")
        assert "started from its model, and keep what it had learned: more." in order.remains
        wait_until(lambda: founder.orders()[-1].confirmed_by == ("east", "founder", "south"))
        assert [each.name for each in east.releases()] == ["v2"]
        with pytest.raises(ConfigError, match="v1 is a deleted model"):
            founder.release("v1")


class StalledClassifier(Classifier):
    """A network with a new layer, which learns nothing in its first steps, and then waits until it `may_learn`."""

    def __init__(self, classes, idle_steps):
        super().__init__(classes, has_hidden=True)
        self.idle_steps = idle_steps
        self.may_learn = threading.Event()

    def _descend(self, weights):
        if self.idle_steps:
            self.idle_steps -= 1
        else:
            self.may_learn.wait()
            super()._descend(weights)


def test_a_service_keeps_its_model_until_one_with_new_layers_has_caught_up(tmp_path):
    with Homes(tmp_path) as homes:
        founder = homes.create(Classifier(OLD), members=1, rounds=20, sync_interval=1)
        founder.run()
        good = founder.release("v1")
        founder.close()

        learner = StalledClassifier(OLD, idle_steps=SETTINGS["sync_interval"])
        founder = homes.create(learner, experiment="deep", start_from="default:v1", **SETTINGS)
        homes.callback(learner.may_learn.set)
        founder.wait_for_round(0)
        assert measure_accuracy(next(founder.models("latest")), OLD) < 0.5
        for which in (None, "best"):
            assert "hidden" not in load_weights(tmp_path / "founder", which)
        assert load_merged_model(tmp_path / "founder").cid == good.cid
        learner.may_learn.set()
        handed = next(founder.models())
        assert ("hidden" in handed.weights, measure_accuracy(handed, OLD) >= 0.95) == (True, True)
        assert handed.round < 10  # Its score has decided, and not the number of rounds.
        assert "hidden" in load_weights(tmp_path / "founder")


async def join_until_warned(home, learner, warning):
    scope, token = trio.CancelScope(), trio.lowlevel.current_trio_token()

    def cancel_on_warning(record):
        if warning in record.getMessage():
            token.run_sync_soon(scope.cancel)
        return True

    logger = logging.getLogger(following.__name__)
    logger.addFilter(cancel_on_warning)
    try:
        with scope:
            async with SwarmPeer.join(home=home, learner=learner, listen="127.0.0.1:0"):
                await trio.sleep_forever()
    finally:
        logger.removeFilter(cancel_on_warning)


async def delete_until_reported(home, experiment, text):
    """Run `swarmp2p fleet --delete-experiment`, interrupt it at the first line with `text`, and return that line."""
    lines = []

    def report(line):
        if text in line:
            lines.append(line)
            scope.cancel()

    with trio.CancelScope() as scope:
        fleet = orders.FleetOrders(home / "swarm.toml", home, report)
        await fleet.give(orders.OrderRequest(delete_experiment=experiment))
    return lines[0]


def hold_back_release(monkeypatch, slow_home):
    """Let one home finish storing a release only on demand. Return the events for its start, and for its end."""
    has_started, may_finish = threading.Event(), threading.Event()
    store = kept_models.store_release_file

    def store_slowly(home, digest, source):
        if home == slow_home:
            source = shutil.copyfile(source, home.with_suffix(".download"))
            has_started.set()
            may_finish.wait()
        store(home, digest, source)

    monkeypatch.setattr(kept_models, "store_release_file", store_slowly)
    return has_started, may_finish


def test_no_home_keeps_a_file_of_a_deleted_experiment_even_if_it_was_off(tmp_path, monkeypatch):
    monkeypatch.setattr(orders, "PROGRESS_DELAY", 0)
    names = ("founder", "south", "east")
    with Homes(tmp_path) as homes:
        founder = homes.create(Classifier(OLD), members=3, **SETTINGS)
        south, east = (homes.join(name, Classifier(OLD, 1), founder.ticket(name)) for name in names[1:])
        founder.wait_for_round(1)
        founder.release("v1")
        next(east.models("v1"))
        with pytest.raises(ConfigError, match="the swarm is running it"):
            founder.delete_experiment("default")
        east.close()
        founder.roll_back("v1")  # The experiment now has two parts, and east knows only the first.
        wait_until((tmp_path / "south/experiments/default.1").exists)
        south.wait_for_round(south.status().round)
        south.close()
        founder.close()
        for record in tmp_path.glob("south/record/*"):  # A member can leave a swarm before it has recorded anything.
            record.unlink()
        unfinished = tmp_path / "south/content/parts" / f"a-round-99-{'0' * 32}-{'0' * 12}"  # A merge in which it left.
        unfinished.mkdir(parents=True)
        (unfinished / "data").write_bytes(next(tmp_path.glob("south/releases/" + "?" * 64)).read_bytes())
        traces = list_traces(tmp_path / name for name in names)
        assert all(find_traces(tmp_path / name, traces) for name in names)

        founder = homes.create(Classifier(OLD[::-1], 5), experiment="clean", members=2, **SETTINGS)
        with pytest.raises(ConfigError, match="earlier experiments are: default"):
            founder.delete_experiment("typo")
        is_storing, may_finish = hold_back_release(monkeypatch, tmp_path / "south")
        south = homes.join("south", Classifier(OLD[::-1], 6), experiment="clean")
        homes.callback(may_finish.set)
        is_storing.wait()
        founder.delete_experiment("default")
        wait_until(lambda: south.orders() and "founder" in south.orders()[-1].confirmed_by)
        assert founder.orders()[-1].waits_for == "east, south to confirm"
        may_finish.set()
        assert trio.run(delete_until_reported, tmp_path / "founder", "default", "founder, south") == (
            "The order to delete the experiment 'default' waits for east to confirm. Confirmed by: founder, south. "
            "A device that is off deletes it when it returns, even if you stop this command."
        )
        assert find_traces(tmp_path / "south", traces) == []

        # With its old code, east cannot follow, but it forgets.
        trio.run(join_until_warned, tmp_path / "east", Classifier(OLD), "and so has this member")
        assert find_traces(tmp_path / "east", traces) == []
        homes.join("east", Classifier(OLD[::-1], 7))
        output = run_in_process(tmp_path, "fleet", "--home", "founder", "--delete-experiment", "default")
        assert "is done. Confirmed by: east, founder" in output
        assert "The blockchain keeps" in output
        assert [find_traces(tmp_path / name, traces) for name in names] == [[], [], []]
