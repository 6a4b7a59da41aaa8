"""`swarmp2p check` warns of a swarm to which release 0.5.0 may have passed the `colluders` of a smaller one."""

from dataclasses import replace

import pytest

from swarmp2p.cli.check import _check_colluders
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest import colluders_by_default
from swarmp2p.control.terms.roster_facts import Origin, StatedSettings
from swarmp2p.peer.files.roster_file import RosterFile
from tests.reporting.told_swarm import ToldSwarm

MEMBERS = 10
DEFAULT = colluders_by_default(MEMBERS)


@pytest.mark.parametrize(
    ("colluders", "start_from", "is_stated", "warns"),
    [
        (DEFAULT - 1, "trial", False, True),
        (DEFAULT, "trial", False, False),
        (0, "", False, False),
        (0, "trial", True, False),
    ],
)
def test_only_an_inherited_weaker_value_causes_a_warning(tmp_path, colluders, start_from, is_stated, warns):
    founder = Key.generate()
    board = ToldSwarm(MEMBERS, 1).board()
    terms = replace(board.manifest, founders=(founder.address,), f=colluders, initial_members=1)
    facts = [Origin(contract=terms.contract, source=b"\1" * 20, merges=1, start_from=start_from)] if start_from else []
    if is_stated:
        facts.append(StatedSettings(terms.contract, '{"colluders":0}', "{}"))
    RosterFile(tmp_path, founder.address).sign(facts, founder)
    result = _check_colluders(terms, tmp_path, board.view)
    assert (result is not None) == warns
    if warns:
        assert str(result).startswith("warn")
        assert f"colluders={DEFAULT}" in result.said
        assert "start_from" in result.said
