"""The commands that change the roster, which is the list of a consortium's sites."""

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from swarmp2p.cli.console import echo
from swarmp2p.cli.purpose import settle_purpose
from swarmp2p.cli.study_helpers import open_store, warn_unless_serving
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import SwarmError
from swarmp2p.programs.project_dir import ProjectDir

if TYPE_CHECKING:
    from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
    from swarmp2p.project.reviews.approval import ApprovalPrompter
    from swarmp2p.studies.store import DocumentStore

_CONSORTIUM_OPTIONS = ("partners", "consortium", "name", "listen", "announce", "relay", "renew", "purpose", "dashboard")


def open_consortium(purpose: str | None, dashboard: bool, open_options: dict[str, Any]) -> None:
    """Form a consortium, and run its founder's service. This implements `swarmp2p open --consortium`."""
    from swarmp2p.cli.serve import serve_command
    from swarmp2p.project.founding.open import SwarmFoundingCommandOptions, describe_tickets
    from swarmp2p.studies.roster.changes import is_forming
    from swarmp2p.studies.roster.formation import create_consortium, issue_founding_tickets
    from swarmp2p.studies.service import PortSettings

    context, folder = click.get_current_context(), ProjectDir(Path.cwd())
    for option in context.command.params:
        name = str(option.name)
        if name not in _CONSORTIUM_OPTIONS and context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            hint = 'put `chain = "validators"` into a study.toml' if name == "validators" else "each study has settings"
            raise click.UsageError(f"{option.opts[0]} applies to a swarm. With --consortium, {hint}.")
    if not (folder / MANIFEST_FILE).exists():
        ProjectDir.require(folder.path)
    if purpose is not None:
        settle_purpose(folder.path, purpose)
    store = create_consortium(folder.path, request := SwarmFoundingCommandOptions(**open_options))
    endpoints = PortSettings.of(store.site).announce
    if is_forming(store) and (tickets := issue_founding_tickets(store.site, endpoints, request.renew)):
        echo(describe_tickets(tickets, folder))
    context.invoke(serve_command, folder=folder.path, dashboard=dashboard)


def invite_to_consortium(folder: Path, name: str) -> None:
    """Print a consortium ticket. This implements `swarmp2p invite --ticket NAME --consortium`."""
    from swarmp2p.peer.hosting.invitation_ticket import TICKET_VALIDITY_DAYS
    from swarmp2p.studies.roster.tickets import issue_consortium_ticket
    from swarmp2p.studies.site import Site
    from swarmp2p.studies.store import DocumentStore

    ticket, replaced = issue_consortium_ticket(store := DocumentStore(Site.open(folder)), name)
    if replaced is not None:
        echo(f"{name} is already a site of the consortium, so using this invitation ticket replaces that site's key.")
    echo(
        f"This invitation ticket can be used once within {TICKET_VALIDITY_DAYS} days. Send it through a private "
        f"channel to {name}:"
    )
    echo(f"  swarmp2p accept {ticket}\n")
    echo(f"{name} must be able to reach this site's service at {ticket.endpoints_text}.")
    echo(
        f"The invited site's request to join will appear in `swarmp2p study`, and {store.roster_quorum} of the "
        f"sites must approve it."
    )
    warn_unless_serving(store)


def join_consortium(
    ticket: "InvitationTicket", folder: Path | None, data: Path | None, options: dict[str, Any]
) -> None:
    """Ask for admission with a consortium ticket. `options` are the values of the other options of `swarmp2p accept`."""
    from swarmp2p.studies.roster.changes import describe_admission, key_fingerprint
    from swarmp2p.studies.roster.tickets import accept_consortium_ticket

    listen, announce = options.pop("listen", ()) or (), options.pop("announce", ()) or ()
    if any(options.values()):
        raise click.UsageError(
            "With a ticket for a consortium, only --folder, --listen, --announce and --data can be used."
        )
    with unwrapped():
        store, name = accept_consortium_ticket(ticket, folder, listen, announce)
    site = store.site
    if data is not None:
        ProjectDir(site.path).link_data(data, may_replace=not site.approvals())
    echo(f"Your site is named {name} in the consortium {site.first_swarm.name!r}. The site's folder is {site.path}.")
    echo(f"Your key fingerprint is {key_fingerprint(site.id)}.")
    if site.id not in store.roster.sites:
        echo(
            f"Read your key fingerprint to the other sites by telephone, so that they can verify it. Your "
            f"site then waits for admission, which {describe_admission(store)}."
        )
    cd_prefix = "" if site.path == Path.cwd() else f"cd {shlex.quote(os.path.relpath(site.path))} && "
    echo(f"To start this site's service, run: {cd_prefix}swarmp2p serve")


def list_roster_changes(store: "DocumentStore") -> list[str]:
    """Return the lines about roster changes for `swarmp2p study`, and write the reviews of those that need one."""
    from swarmp2p.project.reviews.approval import ApprovalPrompter
    from swarmp2p.studies.roster.changes import name_pending_rosters
    from swarmp2p.studies.roster.review import present_roster_review

    lines = []
    for name, item in name_pending_rosters(store).items():
        summary = item.summary
        if item.needs_review:
            try:
                _, path = present_roster_review(item, ApprovalPrompter(lambda _: None, lambda _: None))
                summary += f": {os.path.relpath(path)}"
            except SwarmError as error:
                summary += f". {error}"
        lines.append(f"{name}   from {store.names()[item.proposer]}   {item.description}   {summary}")
    return lines


def approve_roster_change(store: "DocumentStore", name: str, prompter: "ApprovalPrompter") -> None:
    """Review and sign a change of the roster. This implements `swarmp2p study approve roster-NUMBER`."""
    from swarmp2p.studies.roster.review import approve_roster, find_pending_roster

    if (pending := find_pending_roster(store, name)) is None:
        echo(f"{name} has already taken effect, so nothing was signed. List other changes with `swarmp2p study`.")
        return
    approve_roster(pending, prompter)
    echo(f"Approved {name}. It {'has taken effect' if pending.body in store.rosters else pending.summary}.")
    warn_unless_serving(store)


@click.command("remove-site")
@click.argument("name")
def remove_site_command(name: str) -> None:
    """Propose to remove a site from the consortium.

    The proposal appears in `swarmp2p study` at every site, including this one. It takes effect when a majority of the
    sites have approved it. The number of approvals must also exceed the tolerated number of colluding sites. The
    removed site's key can never be added again.
    """
    from swarmp2p.studies.roster.changes import name_pending_rosters, propose_removal

    change = propose_removal(store := open_store(), name)
    pending = name_pending_rosters(store).items()
    item = next(key for key, value in pending if change.remove in value.removed and not value.added)
    echo(
        f"Proposed to remove {name}. {store.roster_quorum} of the sites, which may include this one, must "
        f"approve the removal with `swarmp2p study approve {item}`."
    )
    warn_unless_serving(store)
