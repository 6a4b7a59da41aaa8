"""No array that a site really sends describes a few patients. interop/compatibility has the leaks of 0.3.0."""

import pytest

from tests.disclosure.statistics_senders import CASES, find_statistics_leaks

PLANTED = [case for case, (_, planted) in CASES.items() if planted]


@pytest.mark.integration
@pytest.mark.parametrize("case", [*PLANTED, "cohort"])
def test_the_last_round_of_an_analysis_has_no_leak(case):
    assert find_statistics_leaks(case) == []


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_no_round_of_an_analysis_has_a_leak(case):
    assert find_statistics_leaks(case, slice(None)) == []
