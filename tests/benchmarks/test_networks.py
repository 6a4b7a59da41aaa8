"""The ideal server and the aims of `make bench NAME=networks`."""

import pytest

from benchmarks.speed.networks.__main__ import find_missed_aims
from benchmarks.speed.networks.fleets import SUITES, find_excess_growth, find_problems
from benchmarks.speed.networks.hosts import NETWORKS
from benchmarks.speed.networks.trial import Costs, Measurement, Trial


@pytest.mark.parametrize(
    ("network", "seconds"), [("open", 25 + 25), ("cloud-founder", 20 + 2), ("one-slow-site", 25 + 5)]
)
def test_the_ideal_server_waits_for_the_busiest_link_in_each_direction(network, seconds):
    assert NETWORKS[network].ideal_seconds(members=6, model_bytes=100e6 / 8) == pytest.approx(seconds)


def test_each_missed_aim_is_named():
    trial = Trial()
    ideal = NETWORKS["cloud-founder"].ideal_seconds(trial.members, trial.model_bytes)

    def missed(ratio, upload, irregularity=None):
        sent = [models * trial.model_bytes for models in (9, 1, upload, 1, 1, 1)]
        return find_missed_aims("cloud-founder", Measurement(ratio * ideal, sent, irregularity=irregularity), trial)

    assert missed(1.2, 1.1) == []
    assert missed(1.3, 1.3, "a round lacked an update") == [
        "cloud-founder: the ratio to the ideal server is 1.300, and the aim is at most 1.25.",
        "cloud-founder: a member's upload in models is 1.300, and the aim is at most 1.2.",
        "cloud-founder: a round lacked an update.",
    ]


def test_a_fleet_fails_for_a_slow_round_a_missing_member_or_no_end():
    case = SUITES["speed"][0]
    assert not find_problems(case, Measurement(9, [1, 1]))
    for measurement in (Measurement(10, [1, 1]), Measurement(9, [1, 1], irregularity="4 of 5"), None):
        assert len(find_problems(case, measurement)) == 1


def test_only_the_costs_that_outgrow_their_limit_are_reported():
    (problem,) = find_excess_growth("A member's", Costs(4, 10, 100, 1), Costs(6, 16, 100, 1), 1.5)
    assert "messages" in problem
