"""The records with which a site limits what it sends stay readable after an upgrade."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p.programs.study_run import RoundLog
from swarmp2p.statistics.survival.state_record import STATE_RECORD_FILE, ForgedStateError, StateRecord

ARCHIVE = Path(__file__).parents[2] / "interop/released/run_records/1"


def test_round_log_keeps_its_counts():
    assert RoundLog.load(ARCHIVE / "rounds-0.json") == RoundLog(
        last_round=4,
        repeats=1,
        mask_group=[f"0x{digit * 40}" for digit in "123"],
        model="ab" * 32,
        abandoned_swarm="cad-a-1",
    )


def test_state_record_accepts_only_the_recorded_state():
    record, initial = StateRecord(ARCHIVE / STATE_RECORD_FILE, "ab" * 32), {"coefficients": np.zeros(2)}
    record.require_derived("regression", {"coefficients": np.array([0.5, -1.25])}, initial)
    with pytest.raises(ForgedStateError, match="does not follow"):
        record.require_derived("regression", {"coefficients": np.array([0.5, 9])}, initial)
