"""The checks that the node of a study's run makes before each update, whatever the run's blockchain claims."""

from dataclasses import replace
from pathlib import Path

from swarmp2p.common.study_run import RoundLog, max_repeated_rounds
from swarmp2p.core.errors import LearnerFailed
from swarmp2p.peer.context import Context


class RoundGate:
    """A guard that keeps a peer within the sites and rounds that its operator approved.

    Args:
        ctx: The peer's shared state.
        log_file: The run's `RoundLog`.
        rounds_done: The number of rounds that the run's earlier swarms have merged.
    """

    def __init__(self, ctx: Context, log_file: Path, rounds_done: int) -> None:
        self._ctx, self._file, self._rounds_done = ctx, log_file, rounds_done
        self._max_rounds = rounds_done + ctx.manifest.max_rounds
        self._log = RoundLog.load(log_file)
        self._training_round = 0

    @property
    def _merged_rounds(self) -> int:
        return self._rounds_done + self._ctx.view.merged_rounds

    def on_step(self, name: str, *_: object) -> None:
        """Check a step of a round before it takes effect. This is the peer's `on_step` hook.

        Raises:
            LearnerFailed: If the study does not permit the step. This ends the node.
        """
        ctx = self._ctx
        if name not in ("train", "publish", "mask", "submit", "apply"):
            return
        if not {member.address for member in ctx.view.members} <= {*ctx.manifest.founders}:
            raise _refusal("the run's swarm has a member that is not one of the study's sites")
        if name == "train":
            self._training_round = self._merged_rounds + 1
        elif name == "apply":
            self._require_approved(self._merged_rounds)
        elif name == ("mask" if ctx.manifest.masked else "publish"):
            self._record_update(self._training_round)

    def _require_approved(self, round_: int) -> None:
        if round_ > self._max_rounds:
            raise _refusal(f"the run has reached round {round_:,}, but the study has only {self._max_rounds:,}")

    def _record_update(self, round_: int) -> None:
        self._require_approved(round_)
        if round_ < self._log.last_round:
            raise _refusal(f"the run has returned to round {round_:,}, which was already merged")
        repeats = self._log.repeats + (round_ == self._log.last_round)
        if repeats > max_repeated_rounds(self._max_rounds):
            raise _refusal(f"the run has already repeated interrupted rounds {self._log.repeats:,} times")
        self._save(replace(self._log, last_round=round_, repeats=repeats))

    async def record_masked_merges(self) -> None:
        """Log each merge of masked updates as soon as the chain shows it, until cancelled."""
        while self._ctx.manifest.masked:
            if self._merged_rounds > self._log.masked_rounds:
                self._save(replace(self._log, masked_rounds=self._merged_rounds))
            await self._ctx.wait_for_new_view()

    def _save(self, log: RoundLog) -> None:
        log.save(self._file)
        self._log = log


def _refusal(reason: str) -> LearnerFailed:
    return LearnerFailed(f"This site sends nothing more, because {reason}.", "To train further, propose a new study.")
