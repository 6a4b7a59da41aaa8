"""The checks that the node of a study's run makes before each update, whatever the run's blockchain claims."""

from dataclasses import replace
from pathlib import Path

from swarmp2p.core.errors import LearnerFailed
from swarmp2p.core.mask_groups import masking_group_public_keys
from swarmp2p.peer.extension import Swarm
from swarmp2p.programs.study_run import RoundLog, StudyRunSettings, max_repeated_rounds


class RoundGate:
    """A guard that keeps a peer within the sites and rounds that its operator approved."""

    def __init__(self, swarm: Swarm, run: StudyRunSettings) -> None:
        self._swarm, self._file, self._rounds_done = swarm, Path(run.round_log), run.rounds_done
        self._max_rounds = run.rounds_done + swarm.terms.max_rounds
        self._site_of = dict(zip(swarm.terms.founders, run.sites, strict=True))
        self._log = RoundLog.load(self._file)
        self._training_round = 0

    @property
    def _merged_rounds(self) -> int:
        return self._rounds_done + self._swarm.view.merged_rounds

    def on_step(self, name: str) -> None:
        """Check a step of a round before it takes effect.

        Raises:
            LearnerFailed: If the study does not permit the step. This ends the node.
        """
        swarm = self._swarm
        if name not in ("train", "publish", "mask", "submit", "apply"):
            return
        if not {member.address for member in swarm.view.members} <= self._site_of.keys():
            raise _refusal("the run's swarm has a member that is not one of the study's sites")
        if name == "train":
            self._training_round = self._merged_rounds + 1
        elif name == "apply":
            self._require_approved(self._merged_rounds)
        elif name == ("mask" if swarm.terms.masked else "publish"):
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
        group, model = self._mask_group(), self._swarm.view.head.hex()
        # The chain's host can invent a round number, but not a model.
        if (round_ == self._log.last_round or model == self._log.model) and group != self._log.mask_group:
            # This site cannot know whether anyone has the first sum, so it adds to no other sum from the same model.
            if {*group} < {*self._log.mask_group}:
                self._save(replace(self._log, abandoned_swarm=self._swarm.terms.name))
            raise _refusal(f"repeating round {round_:,} with other sites could reveal one site's update")
        self._save(replace(self._log, last_round=round_, repeats=repeats, mask_group=group, model=model))

    def _mask_group(self) -> list[str]:
        swarm = self._swarm
        members = masking_group_public_keys(swarm.view, swarm.config, swarm.address) if swarm.terms.masked else {}
        return sorted(self._site_of[address] for address in members)

    def _save(self, log: RoundLog) -> None:
        log.save(self._file)
        self._log = log


def _refusal(reason: str) -> LearnerFailed:
    return LearnerFailed(f"This site sends nothing more, because {reason}.", "To train further, propose a new study.")
