"""The rule that keeps a service from getting a barely trained model in place of a good one.

It concerns an experiment that starts from another one, but with layers that start untrained. Its models are withheld from the
calls that choose for a service, until one of these holds:

* This member scores the latest and the best model about as well as its last one from the earlier experiment.
* The experiment has had as many rounds as the training before it, or its models have stopped improving.
* The swarm has stopped.

A member without an earlier model has nothing to lose. Once it has served a model of the experiment, it serves them all.
"""

import logging
from contextlib import suppress
from pathlib import Path

import trio

from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.control.audit.record import read_record_salt
from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Phase, ValidationReportFlag
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.saved_models import find_served_models
from swarmp2p.peer.status.score_warnings import is_clearly_worse

_log = logging.getLogger(__name__)

MAX_STALE_ROUNDS = 10
"""The merges without an improvement after which a model will not reach its predecessor, as when the task is harder."""


class Withholding:
    """Whether the models of one contract are withheld from this member's services."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        growth = ctx.site.roster.current.growth_of(ctx.manifest.contract)
        self._is_withheld = growth is not None and growth.needs_training
        self._has_read_home = False
        self._earlier_score: float | None = None
        self._first_good_round: int | None = None
        """The round since which this member's scores have been about as good as the earlier one."""
        self._lock = trio.Lock()

    async def check(self) -> bool:
        if not self._is_withheld:
            return False
        async with self._lock:
            if not self._has_read_home:
                self._is_withheld = await trio.to_thread.run_sync(self._read_home)
                self._has_read_home = True
                if self._is_withheld and not self._has_caught_up():
                    _log.warning(
                        "Parts of this experiment's model start untrained. Until it has caught up, models() yields nothing "
                        'and load_weights() returns the earlier experiment\'s model. Pass "latest" to get it now'
                    )
        self._is_withheld = self._is_withheld and not self._has_caught_up()
        return self._is_withheld

    def _read_home(self) -> bool:
        """Return whether the home still serves an earlier experiment's model, and read this member's last score of it."""
        ctx = self._ctx
        home, roster = ctx.site.home, ctx.site.roster.current
        with suppress(SwarmError, OSError):
            served = find_served_models(home.path, "latest", skips_withheld=True)
            if served is None or roster.first_part(served.swarm.contract) == roster.first_part(ctx.manifest.contract):
                return False
            salt = read_record_salt(home.path, served.swarm.contract)
            report = None if salt is None else home.journal.report(salt)
            # A swarm that keeps the scores private reports 0.
            if report is not None and report.flags & ValidationReportFlag.HAS_REPORT and report.metric:
                self._earlier_score = (
                    report.metric / METRIC_FIXED_POINT_SCALE if self._has_same_metric(served.folder) else None
                )
            return True
        return False

    def _has_same_metric(self, folder: Path) -> bool:
        earlier, own = load_manifest(folder / MANIFEST_FILE).metric, self._ctx.manifest.metric
        return (earlier.name, earlier.maximize) == (own.name, own.maximize)

    def _has_caught_up(self) -> bool:
        ctx = self._ctx
        view, roster = ctx.view, ctx.site.roster.current
        earlier_rounds = roster.earlier_training(roster.first_part(ctx.manifest.contract)).merges
        rounds = ctx.experiment.total_merges(view.merged_rounds)
        if view.phase is Phase.STOPPED or view.stale >= MAX_STALE_ROUNDS or rounds >= max(1, earlier_rounds):
            return True
        metric = ctx.manifest.metric
        score = (
            ctx.site.learner.metrics.get(metric.name) if view.head_round and ctx.store.applied == view.head else None
        )
        if score is not None and self._earlier_score is not None:
            if is_clearly_worse(score, self._earlier_score, metric):
                self._first_good_round = None
            elif self._first_good_round is None:
                self._first_good_round = view.head_round
        return self._first_good_round is not None and view.best_round >= self._first_good_round
