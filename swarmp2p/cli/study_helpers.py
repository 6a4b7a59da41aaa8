"""The steps that the commands for studies, rosters and validators have in common."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from swarmp2p.cli.console import echo
from swarmp2p.core.errors import ConfigError

if TYPE_CHECKING:
    from swarmp2p.project.reviews.approval import ApprovalPrompter
    from swarmp2p.studies.store import DocumentStore


def open_store() -> "DocumentStore":
    """Load the documents of the site whose folder is, or contains, the current directory."""
    from swarmp2p.studies.site import Site
    from swarmp2p.studies.store import DocumentStore

    return DocumentStore(Site.open(Path()))


def warn_unless_serving(store: "DocumentStore") -> None:
    """Remind the operator that documents reach the other sites only through the service."""
    from swarmp2p.studies.status import read_service_status

    if read_service_status(store.site) is None:
        echo("This site's service is not running. Start it with `swarmp2p serve` to reach the other sites.", err=True)


def make_approval_prompter(code: str | None) -> "ApprovalPrompter":
    """Return a prompter that asks at the terminal, or that approves exactly the review with `code`."""
    from swarmp2p.project.reviews.approval import ApprovalPrompter, parse_approval_code

    def ask(question: str) -> None:
        if code is None and not click.confirm(question):
            raise ConfigError("You did not approve the proposal, so nothing was signed and no site was notified.")

    if code is not None and parse_approval_code(code) is None:
        raise click.UsageError(
            f"{code!r} is not a review code. Copy the code from the first line of the proposal's review document."
        )
    return ApprovalPrompter(echo, ask, code is not None, code and parse_approval_code(code))
