"""A project's way to its next contract, after a recovery from a backup, on a move to validators, or to go on without masks.

The peer does the handover. This module is the site's approval: the peer signs and follows nothing until a person has
approved `REVIEW-continuation.md` with `swarmp2p accept`. A proposal that changes anything which `REVIEW.md` states, other
than the initial model, the rounds, the remaining founders, the blockchain and the masks, gets no review and is refused.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.file_names import CONTINUATION_PROPOSAL_FILE, MANIFEST_FILE, STUDIES_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.common.home import Home
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.manifest_schema import default_min_updates_to_merge
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.program import Genesis, require_program
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Digest
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.peer.hosting.cofounder import list_changed_settings, list_node_urls
from swarmp2p.peer.hosting.creating import continue_with_terms, move_to_validators
from swarmp2p.peer.hosting.experiments import is_switch_unfinished, select_experiment
from swarmp2p.peer.hosting.following import set_allows_validator
from swarmp2p.peer.hosting.home_description import describe_home
from swarmp2p.peer.hosting.hosted_member import MemberSetup
from swarmp2p.peer.hosting.keywords import Terms
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NodeSettings
from swarmp2p.peer.hosting.outdated_founder import cancel_recovery, has_finding, order_recovery
from swarmp2p.peer.options import PeerOptions
from swarmp2p.programs.default_masks import without_masks
from swarmp2p.programs.program_kinds import kind_in
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_FILE, ProjectDir
from swarmp2p.programs.study_run import has_studies
from swarmp2p.programs.table_program import uses_default_model
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocument, ReviewDocumentHistory
from swarmp2p.project.reviews.markdown import code_span, escape_plain_text, join_paragraphs
from swarmp2p.project.reviews.validators import describe_validators

CONTINUATION_REVIEW_FILE = "REVIEW-continuation.md"
_SUBJECT = "continuation"
_VALIDATORS_EXPERIMENT = "validators"
_UNMASKED_EXPERIMENT = "unmasked"


def require_can_continue(folder: ProjectDir, home: Path) -> None:
    """Raise `ConfigError` if something in a project is bound to its contract."""
    if has_studies(folder.path) or (home / STUDIES_DIR).exists():
        raise ConfigError(
            "This site belongs to a consortium, which its first swarm's contract identifies.",
            "To train further, propose a study with `swarmp2p study`.",
        )
    if uses_default_model(TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR).files):
        raise ConfigError(
            "A table's fit cannot go on in another contract, because the sites' consent covers one fit.",
            "Start the next fit with `swarmp2p open --again`, and add --validators if you wish.",
        )
    if load_manifest(folder / MANIFEST_FILE).rewards is not None:
        raise ConfigError(
            "This swarm cannot go on in another contract, because its rewards and stakes are bound to the present one.",
            "Create a new project from the last model.",
        )


# The founder


def return_from_interrupted_move(folder: ProjectDir, home: Path) -> None:
    """Put back the project's `swarm.toml` if a crash has left it aside."""
    if is_switch_unfinished(home, folder / MANIFEST_FILE):
        with Home.open(home, create=False) as opened:
            select_experiment(opened.path, folder / MANIFEST_FILE, None)


@contextmanager
def ordering_recovery(folder: ProjectDir, home: Path) -> Iterator[None]:
    """Let the node that runs in the block recover, as soon as the partners prove that it is out of date."""
    require_can_continue(folder, home)
    order_recovery(home)
    try:
        yield
    finally:
        if not has_finding(home):
            cancel_recovery(home)


def move_if_asked(folder: ProjectDir, home: Path, validators: bool | None, report: Callable[[str], None]) -> None:
    """Move a founded swarm to validators, or finish an interrupted move. This returns once all founders have approved."""
    description = describe_home(home, folder / MANIFEST_FILE)
    if description.settings.genesis:
        if not description.has_listed_seats or description.invitation is not None:
            return
    elif validators and description.invitation is not None:
        require_can_continue(folder, home)
        require_program()
        report("Training pauses until each founder has approved the move with `swarmp2p accept`, while its node runs.")
    else:
        return
    setup = MemberSetup(PeerOptions(learner=None, home=home), folder / MANIFEST_FILE, report, is_errand=True)
    run_with_safe_interrupts(move_to_validators, setup, _VALIDATORS_EXPERIMENT)


def unmask_if_asked(folder: ProjectDir, home: Path, is_asked: bool, report: Callable[[str], None]) -> None:
    """Continue a founded swarm without masks, or finish doing so. This returns once all founders have approved."""
    is_interrupted = current_experiment(home) == _UNMASKED_EXPERIMENT and not (home / INVITATION_FILE).exists()
    if not is_interrupted:
        if not (is_asked and load_manifest(folder / MANIFEST_FILE).masked):
            return
        require_can_continue(folder, home)
        if kind_in(folder.path).runs_once:
            raise ConfigError(
                "Built-in analyses cannot go on without masks, because their totals need all sites.",
                "Create a new project with the remaining sites.",
            )
        report(
            "Training pauses until each founder has approved this with `swarmp2p accept`, while its node runs. If one "
            "has gone for good, stop this command, and first remove it with `swarmp2p vote expel`."
        )
    setup = MemberSetup(PeerOptions(learner=None, home=home), folder / MANIFEST_FILE, report, is_errand=True)
    run_with_safe_interrupts(continue_with_terms, setup, _UNMASKED_EXPERIMENT, _continue_unmasked)


def _continue_unmasked(terms: Manifest) -> Manifest:
    """Return the only terms without masks that a site reviews. They also drop a stated `min_updates`."""
    plain = without_masks(terms)
    return replace(plain, min_updates=default_min_updates_to_merge(plain.initial_members, plain.f, plain.rule))


# The other sites


def approve_continuation(folder: ProjectDir, home: Path, terms: Terms) -> bool:
    """Return True if this site has approved the founder's proposal. This is the `approve` function of a project's peer.

    Raises:
        ConfigError: If it has not, so that the peer asks again later.
    """
    require_can_continue(folder, home)
    present = load_manifest(folder / MANIFEST_FILE)
    allowed = _continue_unmasked(present) if present.masked and not terms.manifest.masked else present
    if changed := list_changed_settings(allowed, terms.manifest):
        raise ConfigError(
            f"The founder's proposal changes {join_with_and(changed)}, which {COMPLIANCE_REVIEW_FILE} has fixed.",
            "Other settings need a new project.",
        )
    review = _build_review(folder, home, present, terms)
    if ReviewDocumentHistory(folder, home, _SUBJECT).approved_code == review.code:
        return True
    proposal = {"contract": present.contract.hex(), "review": review.body, "has_validators": bool(terms.validators)}
    if read_saved_command_state(home / CONTINUATION_PROPOSAL_FILE) != proposal:
        save_command_state(home / CONTINUATION_PROPOSAL_FILE, proposal)
    raise ConfigError(
        f"The founder proposes to continue in another contract, and review {review.code} needs this site's approval.",
        "Leave this node running, and run `swarmp2p accept` in the project folder.",
    )


def review_continuation(folder: ProjectDir, home: Path, reviewer: ApprovalPrompter) -> bool:
    """Ask for the approval of the founder's proposal, and return whether there was one."""
    proposal = read_saved_command_state(home / CONTINUATION_PROPOSAL_FILE)
    if proposal.get("contract") != load_manifest(folder / MANIFEST_FILE).contract.hex():
        return False
    review = ReviewDocument(proposal["review"])
    history = ReviewDocumentHistory(folder, home, _SUBJECT)
    if history.approved_code == review.code:
        return False
    if proposal["has_validators"]:
        require_program()
    path = history.present(review, CONTINUATION_REVIEW_FILE, reviewer)
    reviewer.say(f"{review.text}\nThis review is in {os.path.relpath(path)}.")
    reviewer.ask(f"Approve review {review.code}?")
    set_allows_validator(home, allows=proposal["has_validators"])
    history.approve(review, CONTINUATION_REVIEW_FILE, final=True)
    reviewer.say(f"Approved review {review.code}. Your running node follows once all founders have approved.")
    return True


def _build_review(folder: ProjectDir, home: Path, present: Manifest, terms: Terms) -> ReviewDocument:
    """The text must be the same before and after the contract is deployed, and names the terms by their hash."""
    proposed = terms.manifest
    names = read_names(names_file(folder / MANIFEST_FILE))

    def list_sites(keys: list[bytes]) -> str:
        return join_with_and([f"{escape_plain_text(names.get(key, 'unnamed'))} (`0x{key.hex()}`)" for key in keys])

    is_move = bool(terms.validators) and terms.validators != NodeSettings.load(home).genesis
    drops_masks = present.masked and not proposed.masked
    if proposed.max_rounds >= UNLIMITED_ROUNDS:
        rounds = "has no limit on the rounds"
    elif is_move or drops_masks:  # These start an experiment, which counts its rounds from zero.
        rounds = f"ends after at most {proposed.max_rounds:,} further rounds"
    else:
        rounds = f"ends after at most {proposed.max_rounds:,} rounds, including those that are already merged"
    exception = "Apart from the masks, the" if drops_masks else "The"
    paragraphs = [
        f"The founder proposes to continue the swarm “{escape_plain_text(present.name)}” in a new contract, in place of "
        f"`0x{present.contract.hex()}`. {exception} training script, this site's data and what it shares stay as "
        f"`{COMPLIANCE_REVIEW_FILE}` describes them, and so does the end of this site's membership.",
        f"The training starts from the model `{proposed.genesis_cid}`, and {rounds}. Its first round waits for "
        f"{proposed.initial_members} sites. {_describe_start_model(home, proposed.genesis)}",
        f"The founders are {list_sites([*proposed.founders])}, and all of them must approve.",
    ]
    if drops_masks:
        paragraphs.insert(0, _describe_lost_masks(present, proposed))
    if left_out := [key for key in present.founders if key not in proposed.founders]:
        paragraphs.append(f"**The proposal leaves out {list_sites(left_out)}.**")
    if new_urls := sorted({*list_node_urls(proposed)} - {*list_node_urls(present)}):
        paragraphs.append(f"**This site will use the blockchain at {join_with_and([*map(code_span, new_urls)])}.**")
    paragraphs.append(f"The hash of the settings is `{proposed.digest.hex()}`.")
    lines = ["# Continuing in a new contract", *join_paragraphs(*paragraphs)]
    if is_move:
        founder = names.get(proposed.founders[0], "the founder")
        chain = describe_validators(Genesis.parse(terms.validators), founder, len(proposed.founders), "swarmp2p leave")
        lines += ["", "## The blockchain", *chain]
    elif terms.validators:
        lines += join_paragraphs(f"The sites keep running the blockchain `{Genesis.parse(terms.validators).id}`.")
    return ReviewDocument("\n".join([*lines, ""]))


def _describe_lost_masks(present: Manifest, proposed: Manifest) -> str:
    text = (
        "**The new contract has no secure aggregation. Every member will be able to read this site's updates, which can "
        f"reveal information about individual records.** A round then needs only {proposed.min_updates} sites. With "
        "`--share-local-model`, the others may also get this site's last update to evaluate."
    )
    if present.sums_only and not proposed.sums_only:
        text += " **They will also see the test results that this site shares, and no longer only their sum.**"
    return text


def _describe_start_model(home: Path, model: Digest) -> str:
    if model in [digest for digest, _ in list_saved_models(home, "latest")[:1]]:
        return "That model is the latest one that this site has received."
    return (
        "**That model is not the latest one that this site has received.** This is normal if the site has missed the "
        "last rounds. Otherwise, ask the founder why."
    )
