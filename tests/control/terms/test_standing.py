"""The rights of a key, which follow from the roster and from the contract's entry."""

from dataclasses import replace

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.roster import Roster, Standing
from swarmp2p.control.terms.roster_facts import Admission, Entry, Renewal, Revocation
from swarmp2p.core.types import Status
from tests.core.builders import address, member

FOUNDER = Key.from_seed("founder")
KEY = address(1)
ADMISSION = Admission("press", KEY, "ticket", False, 10, 90, True, time=10, expires=100)


@pytest.mark.parametrize(
    ("facts", "entry", "now", "standing"),
    [
        ([], None, 100, Standing.STRANGER),
        ([], member(1, expires=100), 100, Standing.MEMBER),
        ([], member(1, expires=100), 101, Standing.EXPIRED),
        ([ADMISSION], None, 100, Standing.ADMITTED),
        ([ADMISSION], None, 101, Standing.EXPIRED),
        ([ADMISSION, Renewal(KEY, 101)], member(1, expires=100), 101, Standing.ADMITTED),
        ([ADMISSION], member(1, status=Status.NONE, term=0), 100, Standing.ADMITTED),
        ([ADMISSION], member(1, status=Status.NONE, term=1), 100, Standing.STRANGER),
        ([ADMISSION], member(1, status=Status.BARRED, term=0), 100, Standing.STRANGER),
        ([ADMISSION, Revocation("press", b"", "ticket")], member(1), 100, Standing.REVOKED),
        ([ADMISSION, replace(ADMISSION, key=address(2), time=9)], None, 100, Standing.REVOKED),
        ([ADMISSION, replace(ADMISSION, key=address(2), time=11)], None, 100, Standing.ADMITTED),
        ([Revocation("press", address(2), "")], member(1, owner=address(2)), 100, Standing.REVOKED),
    ],
)
def test_standing(facts, entry, now, standing):
    assert Roster(Entry.sign(fact, FOUNDER) for fact in facts).standing(KEY, entry, now) is standing
