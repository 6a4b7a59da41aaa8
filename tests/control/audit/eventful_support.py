"""The eventful run as a fixture, and functions that tamper with its history."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.audit.report import AuditDiscrepancy
from swarmp2p.core.contract_events import SwarmContractEvent
from tests.control.audit.eventful_run import eventful_run
from tests.control.audit.honest_run import Chunks, Run

OTHER = b"\x0d" * 32


@pytest.fixture(scope="module")
def run() -> Run:
    return eventful_run()


def change(
    run: Run, kind: type[SwarmContractEvent], changed: Callable[[Any], SwarmContractEvent | None], round_: int = 0
) -> SwarmStateAndHistory:
    """The evidence with the first record of this kind (and round) changed, or left out."""
    records = list(run.evidence.records)
    fitting = (
        place
        for place, each in enumerate(records)
        if isinstance(each, kind) and round_ in (0, getattr(each, "round", 0))
    )
    place = next(fitting)
    new = changed(records[place])
    records[place : place + 1] = [] if new is None else [new]
    return replace(run.evidence, records=tuple(records))


def found(run: Run, evidence: SwarmStateAndHistory | None = None, source: Chunks | None = None) -> AuditDiscrepancy:
    report = run.audit(evidence, source)
    assert report.finding is not None
    return report.finding


def with_call(each: Any, **words: Any) -> Any:
    return replace(each, call=replace(each.call, **words))


def with_vote(each: Any, **words: Any) -> Any:
    return with_call(each, vote=replace(each.call.vote, **words))
