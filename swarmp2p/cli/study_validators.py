"""The `swarmp2p study validators` commands, with which the sites of a consortium set up a shared blockchain."""

import os
from typing import TYPE_CHECKING

import click

from swarmp2p.cli.console import echo
from swarmp2p.cli.study_helpers import make_approval_prompter, open_store, warn_unless_serving
from swarmp2p.core.errors import SwarmError

if TYPE_CHECKING:
    from swarmp2p.studies.store import DocumentStore


def list_validators(store: "DocumentStore") -> list[str]:
    """Return the lines about validators for `swarmp2p study`, and write the review of a proposal that needs one."""
    from swarmp2p.project.review_approval import ApprovalPrompter
    from swarmp2p.studies.validator_commands import present_validator_review
    from swarmp2p.studies.validators import established_validators, pending_validators

    lines = []
    for validators in filter(None, (established_validators(store), pending_validators(store))):
        proposer, summary = store.names()[validators.document.author], validators.summary
        if validators.needs_review:
            try:
                _, path = present_validator_review(validators, ApprovalPrompter(lambda _: None, lambda _: None))
                summary += f": {os.path.relpath(path)}"
            except SwarmError as error:
                summary += f". {error}"
        lines.append(f"Validators at {len(validators.sites)} sites   from {proposer}   {summary}")
    return lines


@click.group("validators")
def validators_command() -> None:
    """Set up a blockchain that four or more sites run together.

    A run of a study with `chain = "validators"` continues without a pause when its host fails. Each site needs the evmd
    program, and can read the sample counts and metrics of all such studies.
    """


@validators_command.command("propose")
def propose_command() -> None:
    """Propose that every site runs a blockchain validator.

    Once all sites approve, the new validators replace any earlier ones.
    """
    from swarmp2p.studies.validator_commands import propose_validators

    proposal = propose_validators(store := open_store()).document.body
    echo(
        f"Proposed validators at {len(proposal.sites)} sites. Each will run the blockchain node software evmd "
        f"{proposal.evmd_version}."
    )
    echo(
        "Every site, including this one, must approve the proposed validators with `swarmp2p study validators approve`."
    )
    warn_unless_serving(store)


@validators_command.command("approve")
@click.option(
    "--yes",
    "code",
    metavar="CODE",
    help="Approve without being prompted. CODE is on the first line of the review document.",
)
def approve_command(code: str | None) -> None:
    """Approve the proposal that every site runs a blockchain validator, and create this site's validator keys."""
    from swarmp2p.studies.validator_commands import approve_validators

    approve_validators(store := open_store(), make_approval_prompter(code))
    echo(
        "Approved the validators. `swarmp2p serve` starts this site's blockchain validator when all sites have approved."
    )
    warn_unless_serving(store)
