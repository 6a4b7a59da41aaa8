"""When `swarmp2p check` warns of a low balance."""

from types import SimpleNamespace
from typing import Any

import pytest

from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.types import Phase
from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.project.diagnostics.gas_balance import judge_affordable_rounds

ACCOUNT = b"\x01" * 20


def judge(
    rounds: int, max_rounds: int, *, every: int | None = None, phase: Phase = Phase.COLLECTING, observes: bool = False
) -> list[CheckResult]:
    manifest: Any = SimpleNamespace(chain_id=1, every=every)
    me = SimpleNamespace(is_observer=observes)
    view: Any = SimpleNamespace(max_rounds=max_rounds, merged_rounds=40, phase=phase, member=lambda _: me)
    return judge_affordable_rounds(manifest, view, ACCOUNT, rounds, "cheap")


@pytest.mark.parametrize(
    ("enough", "max_rounds", "every"),
    [(60, 100, None), (1_000, UNLIMITED_ROUNDS, None), (720, UNLIMITED_ROUNDS, 3600)],
)
def test_a_balance_below_the_swarms_need_gets_a_warning(enough: int, max_rounds: int, every: int | None) -> None:
    (estimate,) = judge(enough, max_rounds, every=every)
    assert f"{enough:,} rounds" in estimate.said
    estimate, warning = judge(enough - 1, max_rounds, every=every)
    assert ACCOUNT.hex() in warning.said
    assert not estimate.mends
    assert not warning.mends


def test_an_empty_account_fails_only_if_it_has_rounds_to_pay_for() -> None:
    assert ACCOUNT.hex() in judge(0, 100)[0].mends[0]
    for (result,) in (judge(0, 100, phase=Phase.STOPPED), judge(0, 100, observes=True)):
        assert not result.mends
