"""The stage of a project's fit, and why it does not end. The node, `status`, `check` and `vote` all print this."""

import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.file_names import ACCEPTED_MEMBERSHIP_OFFER_FILE, BEST_MODEL_FILE, INITIAL_MODEL_FILE
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import Address, Phase
from swarmp2p.ml.boosting.model import Stage
from swarmp2p.programs.project_dir import ProjectDir, StatusMessageWithHints
from swarmp2p.programs.study_run import StudyRunSettings, has_studies
from swarmp2p.project.fits.decisions import Decisions
from swarmp2p.project.fits.earlier_recipe import describe_earlier_recipe
from swarmp2p.reporting.fit_stage import read_file_stage, read_saved_stage

DECISION_NOTICE = (
    "The fit waits for your decision on this site's small groups.",
    "Run `swarmp2p accept` in the project folder to see the counts and to decide. The node then continues.",
)


def describe_next_fit(folder: Path, partners: str = "") -> str:
    """Return the hint that names the step to the next fit. `partners` are the arguments of the founder's command."""
    if has_studies(folder) or StudyRunSettings.load(folder) is not None:
        return "To fit again, propose a new study."
    return (
        f"To fit again, stop the nodes. The founder then runs `swarmp2p open --again{partners and f' {partners}'}`, and "
        "each partner runs `swarmp2p accept --again`."
    )


def require_trainable_fit(folder: Path, home: Path, terms: Manifest) -> None:
    """Raise `ConfigError` if a project's fit is incomplete, and has a recipe that is only read."""
    if problem := _describe_untrainable_fit(folder, home, terms):
        raise ConfigError(problem, describe_next_fit(folder))


def _describe_untrainable_fit(folder: Path, home: Path, terms: Manifest) -> str:
    problem = describe_earlier_recipe(folder / INITIAL_MODEL_FILE)
    if not problem or ProjectDir.detect(folder) is None:
        return ""
    if read_file_stage(folder / INITIAL_MODEL_FILE) is None:  # Only a table's model shows whether it is complete.
        return "" if (folder / BEST_MODEL_FILE).exists() else problem
    stages = read_saved_stage(home, terms.contract), read_file_stage(folder / BEST_MODEL_FILE)
    return "" if Stage.FINISHED in stages else problem


def describe_resumed_fit(folder: Path, home: Path, terms: Manifest) -> str:
    """Return a hint for a site that starts its node in a complete fit, or a partner in one that has begun, or else "".

    A partner cannot learn that the founder has begun another fit. It would only wait for the earlier fit's blockchain.
    """
    stage = read_saved_stage(home, terms.contract)
    if stage is Stage.FINISHED:
        return f"This fit is complete, and does not learn from new patients. {describe_next_fit(folder)}"
    is_partner = (home / ACCEPTED_MEMBERSHIP_OFFER_FILE).exists()
    if not is_partner or has_studies(folder) or stage is None:
        return ""
    hint = "If the founder has begun another one, stop this node and run `swarmp2p accept --again`."
    return f"This node resumes its fit. {hint}"


def refuse_reopening_of_complete_fit(folder: Path, home: Path, terms: Manifest) -> None:
    """Raise `ConfigError` if further rounds would leave a project's model as it is."""
    if ProjectDir.detect(folder) is not None and (problem := describe_earlier_recipe(folder / INITIAL_MODEL_FILE)):
        raise ConfigError(problem, describe_next_fit(folder))
    if ProjectDir.detect(folder) is not None and read_saved_stage(home, terms.contract) is Stage.FINISHED:
        raise ConfigError(
            "The fit is complete, so further rounds would learn nothing, even from new patients.",
            describe_next_fit(folder),
        )


def describe_membership_change(folder: Path, home: Path, terms: Manifest, *, is_leaving: bool) -> str:
    """Say what it means for a project's fit if this site leaves or invites another one, or return an empty string."""
    stage = read_saved_stage(home, terms.contract)
    if stage is None or ProjectDir.detect(folder) is None:
        return ""
    hint = describe_next_fit(folder, "PARTNER...")
    if is_leaving:
        is_needed = stage is not Stage.FINISHED and (terms.masked or terms.min_updates >= len(terms.founders))
        return f"Warning: The fit cannot finish without this site. {hint}" * is_needed
    return f"Warning: A site that joins now only evaluates the model, and does not train it. {hint}"


@dataclass(frozen=True, slots=True)
class FitProgress:
    """A fit as one site knows it. Both fields are empty for a swarm that trains another model."""

    stage: Stage | None = None
    problem: StatusMessageWithHints = ()
    """Why the fit does not continue by itself, followed by a hint."""

    @classmethod
    def read(cls, folder: Path, home: Path, terms: Manifest, view: View, names: Mapping[Address, str]) -> "FitProgress":
        """Read the site's files. `folder` is the directory of the manifest."""
        stage = read_saved_stage(home, terms.contract)
        if stage is Stage.FINISHED or ProjectDir.detect(folder) is None:
            return cls(stage)
        if problem := _describe_untrainable_fit(folder, home, terms):
            return cls(stage, (problem, describe_next_fit(folder)))
        question = None
        with suppress(SwarmError, OSError):
            question = Decisions(home, terms.contract).read_question()
        if stage is not None and (departed := _find_needed_departures(terms, view)):
            return cls(stage, _describe_departure(folder, terms, departed, names))
        if view.phase is Phase.STOPPED:
            hint = f"To complete it, the members run `swarmp2p vote reopen +200`. {describe_next_fit(folder)}"
            is_incomplete = stage is not None and read_saved_stage(home, terms.contract, view.head) is not None
            return cls(stage, ("The fit was stopped before it was complete.", hint) if is_incomplete else ())
        if question is None:
            return cls(stage)
        if question.choices:
            return cls(stage, DECISION_NOTICE)
        hint = f"To continue, restore the earlier table and restart this node. {describe_next_fit(folder)}"
        return cls(stage, (f"The fit cannot finish. {' '.join(question.lines)}", hint))


def _find_needed_departures(terms: Manifest, view: View) -> list[Address]:
    """Return the founders who have left or were expelled, if no round can end without them."""
    enrolled = {member.owner for member in view.members if member.status.enrolled}
    # Before the first merge, a founder that the contract does not list may have yet to join.
    known = {*terms.founders} if view.merged_rounds else {member.owner for member in view.members}
    departed = [founder for founder in terms.founders if founder in known - enrolled]
    return departed if terms.masked or len(enrolled) < terms.min_updates else []


def _describe_departure(
    folder: Path, terms: Manifest, departed: list[Address], names: Mapping[Address, str]
) -> StatusMessageWithHints:
    def name_of(owner: Address) -> str:
        return names.get(owner, f"0x{owner.hex()}")

    verb = "has" if len(departed) == 1 else "have"
    problem = f"The fit cannot finish, because {join_with_and([*map(name_of, departed)])} {verb} left."
    if terms.founders[0] in departed:
        return problem, "Without its founder, the remaining sites need a new project."
    remaining = [name_of(founder) for founder in terms.founders[1:] if founder not in departed]
    return problem, describe_next_fit(folder, shlex.join(remaining) or "NEW_PARTNER")
