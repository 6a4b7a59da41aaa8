"""Members who each propose the same decision sign the same vote."""

import shutil
from dataclasses import replace

import numpy as np
import pytest

from swarmp2p.common.home import key_of
from swarmp2p.common.member_names import with_names
from swarmp2p.control.terms.ballot import Ballot, rounded_vote_deadline, select_ballots_to_sign_for_proposal
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, VoteKind
from swarmp2p.testing.local_swarm import local_swarm
from tests.cli.in_process import swarmp2p

NOON = 20_000 * SECONDS_PER_DAY + SECONDS_PER_DAY // 2


def ballot(deadline, signatures=0, **fields):
    vote = replace(Vote(VoteKind.STOP, NO_ADDRESS, 0, 3, deadline), **fields)
    return Ballot(1, b"c" * 20, vote, tuple(bytes([number]) * 65 for number in range(signatures)))


@pytest.mark.parametrize("seconds", [7 * SECONDS_PER_DAY, 60 * SECONDS_PER_DAY, SECONDS_PER_DAY, 60])
def test_a_deadline_is_never_later_and_hardly_earlier_than_asked(seconds):
    assert NOON + 7 + seconds * 6 / 7 <= rounded_vote_deadline(NOON + 7, seconds) <= NOON + 7 + seconds


def test_independent_proposers_choose_the_same_deadline():
    assert rounded_vote_deadline(NOON - 11 * 3600, 7 * SECONDS_PER_DAY) == rounded_vote_deadline(
        NOON + 11 * 3600, 7 * SECONDS_PER_DAY
    )


def test_rival_ballots_are_all_signed_and_other_decisions_are_not():
    new, rivals = (
        ballot(NOON + 7 * SECONDS_PER_DAY),
        [ballot(NOON + 30 * SECONDS_PER_DAY, 2), ballot(NOON + SECONDS_PER_DAY, 1)],
    )
    others = [
        ballot(NOON - 1),
        ballot(NOON + SECONDS_PER_DAY, ballot=2),
        ballot(NOON + SECONDS_PER_DAY, kind=VoteKind.ROLLBACK),
        "an invitation",
    ]
    assert select_ballots_to_sign_for_proposal(new, [*others, *reversed(rivals)], NOON, 7 * SECONDS_PER_DAY) == rivals
    assert select_ballots_to_sign_for_proposal(new, others, NOON, 7 * SECONDS_PER_DAY) == [new]


def test_a_short_vote_is_not_extended_and_an_expiring_one_is_renewed():
    new, expiring = ballot(NOON + SECONDS_PER_DAY), ballot(NOON + 10, 1)
    assert select_ballots_to_sign_for_proposal(
        new, [ballot(NOON + 7 * SECONDS_PER_DAY, 1), expiring], NOON, SECONDS_PER_DAY
    ) == [
        expiring,
        new,
    ]


@pytest.mark.integration
def test_the_second_vote_to_stop_signs_the_first(tmp_path, chain_url, capsys):
    with local_swarm({"w": np.zeros(1, np.float32)}, ["a", "b"], folder=tmp_path, rpc=chain_url):
        for name in "ab":
            assert swarmp2p(tmp_path, "join", "--home", name, "--invitation", f"{name}.invitation.json") == 0
        names = {f"0x{key_of(tmp_path / home).address.hex()}": name for home, name in (("a", "north"), ("b", "south"))}
        with_names(tmp_path / "swarm.names.toml", names)
        assert swarmp2p(tmp_path, "vote", "stop", "--home", "a", "--days", "30", "--out", "stop.json") == 0
        shutil.copytree(tmp_path / "a/papers", tmp_path / "b/papers", dirs_exist_ok=True)
        assert swarmp2p(tmp_path, "vote", "stop", "--home", "b") == 0
        assert "stop the swarm; signed 2 times, 2 signatures needed." in capsys.readouterr().out
        assert swarmp2p(tmp_path, "vote", "list", "--home", "b") == 0
        (listed,) = capsys.readouterr().out.splitlines()
        assert listed.endswith("signed by north, south, 2 signatures needed")
        assert swarmp2p(tmp_path, "vote", "sign", "stop.json", "--home", "b") == 0, (
            "the file is not taken for the manifest"
        )
