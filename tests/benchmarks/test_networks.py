"""The ideal server and the aims of `make bench NAME=networks`."""

import pytest

from benchmarks.speed.networks.__main__ import find_missed_aims, has_aims
from benchmarks.speed.networks.fleets import SUITES, find_excess_growth, find_problems
from benchmarks.speed.networks.hosts import NETWORKS
from benchmarks.speed.networks.swarm import build_timeline
from benchmarks.speed.networks.trial import Costs, Measurement, Trial


@pytest.mark.parametrize(
    ("network", "seconds"), [("open", 25 + 25), ("cloud-founder", 20 + 2), ("one-slow-site", 25 + 5)]
)
def test_the_ideal_server_waits_for_the_busiest_link_in_each_direction(network, seconds):
    assert NETWORKS[network].ideal_seconds(members=6, model_bytes=100e6 / 8) == pytest.approx(seconds)


def test_the_links_need_as_long_as_the_busiest_one_in_either_direction():
    network = NETWORKS["cloud-founder"]
    assert network.link_seconds([50e6, 1e6, 2e6], [3e6, 5e6, 5e6]) == pytest.approx(2 * 8 / 5)
    assert network.link_seconds([50e6, 1e6, 2e6], [3e6, 25e6, 5e6]) == pytest.approx(25 * 8 / 50)
    assert network.faster(10).link_seconds([5000e6, 1e6, 2e6], [3e6, 5e6, 5e6]) == pytest.approx(4)


def test_each_missed_aim_is_named():
    trial = Trial(validators=True, delay=0.02)

    def missed(seconds, links, upload, irregularity=None):
        sent = [models * trial.model_bytes for models in (3, 0.25, upload, 0.25, 0.25, 0.25)]
        ours = Measurement(seconds, sent, link_seconds=links, irregularity=irregularity)
        others = {"hivemind": Measurement(20, sent), "hivemind-8bit": Measurement(7.1, sent)}
        return find_missed_aims("cloud-founder", {"swarmp2p": ours, **others}, trial)

    assert missed(2.5, 2, 0.29) == missed(5.9, 5, 0.29) == []
    assert missed(7.2, 5, 0.4, "a round lacked an update") == [
        "cloud-founder: the ratio to hivemind is 0.36, and the aim is at most 0.35.",
        "cloud-founder: the ratio to hivemind-8bit is 1.01, and the aim is at most 1.00.",
        "cloud-founder: the round time on links that need 5.00 s is 7.20, and the aim is at most 6.00.",
        "cloud-founder: a member's upload in models is 0.40, and the aim is at most 0.30.",
        "cloud-founder: a round lacked an update.",
    ]


def test_the_aims_hold_for_every_size_but_not_for_a_chosen_codec():
    assert has_aims(Trial(members=20, mib=100, link_factor=10, validators=True, delay=0.02))
    assert not has_aims(Trial(codec="int4", validators=True, delay=0.02))


def test_the_timeline_has_the_first_time_of_each_step_after_the_warm_up():
    steps = [("train", 0), ("submit", 9), ("train", 10), ("submit", 11), ("claim", 12), ("claim", 15)]
    assert build_timeline([steps], since=5) == {"submit": 1, "claim": 2}


def test_a_fleet_fails_for_a_slow_round_a_missing_member_or_no_end():
    case = SUITES["speed"][0]
    assert not find_problems(case, Measurement(9, [1, 1]))
    for measurement in (Measurement(10, [1, 1]), Measurement(9, [1, 1], irregularity="4 of 5"), None):
        assert len(find_problems(case, measurement)) == 1


def test_only_the_costs_that_outgrow_their_limit_are_reported():
    (problem,) = find_excess_growth("A member's", Costs(4, 10, 100, 1), Costs(6, 16, 100, 1), 1.5)
    assert "messages" in problem
