"""Experiments on another chain. interop/acceptance/accept_lifecycle.py moves real processes to validators."""

import shutil

import pytest

from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import ConfigError, NotAMember, load_weights
from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.control.terms.manifest_file import load_manifest
from tests.cli.in_process import swarmp2p
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes

pytestmark = [pytest.mark.integration, real_peers]


def test_members_follow_to_another_chain_and_keep_the_model(tmp_path, chain_url):
    learner = CountingLearner(2, limit=2)
    move = {"experiment": "production", "rpc": chain_url, "start_from": "default"}
    messages = []
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=2), members=2, rounds=None, name="presses")
        for name in ("absent", "stolen"):
            homes.join(name, None, founder.ticket(name)).close()
        homes.join("south", learner, founder.ticket("south"), experiment="default")
        homes.wait_for(2, "founder", "south")
        founder.revoke("stolen")
        founder.close()
        for start_from, named in (("trial", "no experiment 'trial'"), ("default:last", "`start_from`")):
            with pytest.raises(ConfigError, match=named):
                homes.create(CountingLearner(1, limit=3), **move | {"start_from": start_from})
        learner.limit = 3
        founder = homes.create(CountingLearner(1, limit=3), on_message=messages.append, **move)
        homes.wait_for(3, "founder", "south")
        assert founder.status().merged_rounds == 1
        merged = next(founder.models())
        assert (merged.round, merged.training_round) == (1, 3)
        for _ in range(2):  # The old name keeps working.
            homes.join("absent", None, experiment="default").close()
            assert current_experiment(tmp_path / "absent") == "production"
        with pytest.raises(NotAMember):
            homes.join("stolen", None)
    assert "the latest model of 'default' after 2 rounds" in messages[0]
    old, new = (load_manifest(tmp_path / "south" / folder / "swarm.toml") for folder in ("experiments/default", "."))
    assert (new.name, new.max_rounds) == (old.name, old.max_rounds)
    assert new.contract != old.contract
    assert swarmp2p(tmp_path, "audit", "founder/experiments/default/swarm.toml", "--home", "founder") == 0
    with pytest.raises(ConfigError, match="started from default:latest"):
        homes.create(CountingLearner(1, limit=3), **move | {"start_from": "default:best"})


def test_an_order_counts_rounds_from_the_start_of_the_training(tmp_path):
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=9), members=1, rounds=2)
        founder.run()
        founder.close()
        founder = homes.create(CountingLearner(1, limit=9), experiment="second", start_from="default", rounds=1)
        assert founder.run().total_rounds == 3
        assert founder.continue_swarm(2).description.startswith("continue to 5 rounds")


@pytest.mark.long
def test_an_experiment_starts_from_the_best_model_with_another_rule_and_the_founder_can_return(tmp_path):
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=9), members=2, rounds=2, rule="fedadam")
        homes.join("south", CountingLearner(2, limit=9), founder.ticket("south"))
        founder.run()
        founder.close()
        founder = homes.create(
            CountingLearner(1, limit=0), experiment="plain", start_from="default:best", rule="weighted_mean"
        )
        merged = next(founder.models())
        assert merged.round == 0 < merged.training_round
        first = merged.weights
        best = load_weights(tmp_path / "founder", "best", experiment="default")
        assert first.keys() == best.keys()
        assert (first["mean"] == best["mean"]).all()
        wait_until(lambda: current_experiment(tmp_path / "south") == "plain")
        founder.close()
        homes.create(CountingLearner(1, limit=0), experiment="default")
        wait_until(lambda: current_experiment(tmp_path / "south") == "default")


@pytest.mark.long
def test_a_move_first_fetches_the_rounds_that_the_founder_has_missed(tmp_path):
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=2), members=2, rounds=None)
        homes.join("south", CountingLearner(2, limit=2), founder.ticket("south"))
        homes.wait_for(2, "founder", "south")
        founder.close()
        for name in ("models", "content"):
            shutil.rmtree(tmp_path / "founder" / name)
        founder = homes.create(CountingLearner(1, limit=2), experiment="next", start_from="default")
        assert next(founder.models()).weights["rounds"] == pytest.approx(2)
