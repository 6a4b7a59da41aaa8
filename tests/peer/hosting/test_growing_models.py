"""A rollout of a model with more classes or layers, and the deletion of the experiment before it."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from interop.support.cli_runner import run_in_process, wait_until
from interop.support.leftovers import find_traces, list_traces
from swarmp2p import ConfigError, SchemaMismatch, SwarmPeer, load_merged_model, load_weights
from swarmp2p.peer.hosting import following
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
        east.wait_for_round(1)
        assert next(east.models("release")).cid == first.cid
        founder.release("v2")
        assert measure_accuracy(next(east.models("v2")), NEW) == 1
        with pytest.raises(ConfigError, match='start_from="more:v1"'):
            founder.roll_back("v1")

        order = founder.delete_experiment("default")
        assert "started from its model, and keep what it had learned: more." in order.remains
        wait_until(lambda: founder.orders()[-1].confirmed_by == ("east", "founder", "south"))
        assert [each.name for each in east.releases()] == ["v2"]
        with pytest.raises(ConfigError, match="v1 is a deleted model"):
            founder.release("v1")


def test_a_service_keeps_its_model_until_one_with_new_layers_has_caught_up(tmp_path):
    with Homes(tmp_path) as homes:
        founder = homes.create(Classifier(OLD), members=1, rounds=20, sync_interval=1)
        founder.run()
        good = founder.release("v1")
        founder.close()

        learner = Classifier(OLD, has_hidden=True)
        learner.rate = 0
        founder = homes.create(learner, experiment="deep", start_from="default:v1", **SETTINGS)
        founder.wait_for_round(0)
        assert measure_accuracy(next(founder.models("latest")), OLD) < 0.5
        for which in (None, "best"):
            assert "hidden" not in load_weights(tmp_path / "founder", which)
        assert load_merged_model(tmp_path / "founder").cid == good.cid
        learner.rate = 1
        handed = next(founder.models())
        assert ("hidden" in handed.weights, measure_accuracy(handed, OLD) >= 0.95) == (True, True)
        assert handed.round < 10  # Its score has decided, and not the number of rounds.
        assert "hidden" in load_weights(tmp_path / "founder")


async def run_until_cancelled(home, learner):
    async with SwarmPeer.join(home=home, learner=learner, listen="127.0.0.1:0"):
        await trio.sleep_forever()


def test_no_home_keeps_a_file_of_a_deleted_experiment_even_if_it_was_off(tmp_path, caplog):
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
        wait_until(lambda: [order.state for order in south.orders()] == ["done"] and south.status().merged_rounds > 2)
        founder.close()
        traces = list_traces(tmp_path / name for name in names)
        assert all(find_traces(tmp_path / name, traces) for name in names)

        founder = homes.create(Classifier(OLD[::-1], 5), experiment="clean", members=2, **SETTINGS)
        with pytest.raises(ConfigError, match="earlier experiments are: default"):
            founder.delete_experiment("typo")
        south.close()
        homes.join("south", Classifier(OLD[::-1], 6), experiment="clean").wait_for_round(0)
        founder.delete_experiment("default")
        wait_until(lambda: founder.orders()[-1].confirmed_by == ("founder", "south"))
        assert founder.orders()[-1].waits_for == "east to confirm"

        async def start_with_old_code():
            """It cannot follow, but it forgets."""
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_until_cancelled, tmp_path / "east", Classifier(OLD))
                while "and so has this member" not in caplog.text:
                    await trio.sleep(0.1)
                nursery.cancel_scope.cancel()

        trio.run(start_with_old_code)
        assert find_traces(tmp_path / "east", traces) == []
        homes.join("east", Classifier(OLD[::-1], 7))
        output = run_in_process(tmp_path, "fleet", "--home", "founder", "--delete-experiment", "default")
        assert "is done. Confirmed by: east, founder" in output
        assert "The blockchain keeps" in output
        assert [find_traces(tmp_path / name, traces) for name in names] == [[], [], []]
