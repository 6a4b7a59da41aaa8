"""The `swarmp2p open` and `swarmp2p accept` commands, which distribute a project to partners through tickets.

A ticket is one line of text with which a partner downloads the project directory and is invited.
"""

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.fit_decision import answer_open_question
from swarmp2p.cli.history_source import HistorySource
from swarmp2p.cli.purpose import purpose_option, settle_purpose
from swarmp2p.cli.roster import join_consortium, open_consortium
from swarmp2p.cli.run import execute_run_command, exit_for_restart_on_error
from swarmp2p.cli.run_project import make_script_runner
from swarmp2p.cli.signing import resolve_account, sign_document
from swarmp2p.cli.table_codes import ask_about_codes
from swarmp2p.common.file_names import ACCEPTED_MEMBERSHIP_OFFER_FILE, INITIAL_MODEL_FILE, MANIFEST_FILE, PEER_HOME_DIR
from swarmp2p.common.home import INVITATIONS_AND_BALLOTS_FOLDER, key_of
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.common.urls import redact_url, url_contains_secret
from swarmp2p.control.terms.rpc_override import RPC_ENV_VAR
from swarmp2p.core.errors import ConfigError, NotAMember
from swarmp2p.programs.project_dir import DATA_DIR, DashboardStatusMessageWriter, ProjectDir
from swarmp2p.programs.study_run import refuse_study_run

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
    from swarmp2p.project.program_vote import ScriptChangeVoteCommand
    from swarmp2p.project.reviews.approval import ApprovalPrompter

_MIN_JOIN_TICKET_LENGTH = 80
_dashboard_option = click.option(
    "--dashboard",
    is_flag=True,
    help="Serve a web dashboard that shows which partners have joined and how training progresses.",
)


def _start_dashboard(stack: ExitStack, folder: ProjectDir, home: Path, command: str) -> None:
    from swarmp2p.reporting.server import run_dashboard_process

    if not (folder / MANIFEST_FILE).exists():
        DashboardStatusMessageWriter(home, command, folder.path.name).end(
            ("Checking this member's training script and data.",)
        )
    echo(f"Dashboard: {stack.enter_context(run_dashboard_process(folder / MANIFEST_FILE, home))}")


@click.command("open")
@click.argument("partners", nargs=-1, metavar="PARTNER...")
@purpose_option
@click.option(
    "--consortium",
    is_flag=True,
    help="Form a consortium for studies without training a swarm first, and continue like `swarmp2p serve`.",
)
@click.option(
    "--again",
    is_flag=True,
    help="Fit a table's model again from the start, with the current data and these partners. Earlier partners need no new "
    "ticket, and the earlier fit moves to fits/.",
)
@options.peer_home_option
@click.option("--name", help="Your site's name, as shown to the other members.  [default: founder]")
@click.option(
    "--listen",
    multiple=True,
    metavar="ADDRESS",
    help="Host and port to listen on. Partners must be able to reach this port.  [default: 0.0.0.0:4001]",
)
@click.option(
    "--announce",
    multiple=True,
    metavar="ADDRESS",
    help="Public host and port that partners connect to, if different from --listen (for example, behind NAT or a DNS name).",
)
@options.relay_option
@options.make_rpc_url_option(
    help="RPC URL of a blockchain node. May be repeated.  [default: the URL in draft.toml, or an embedded "
    "blockchain on this machine]"
)
@click.option(
    "--validators/--no-validators",
    default=None,
    help="Run the swarm's blockchain at all sites. From four sites on, the swarm then survives the loss of any one. "
    "Every site needs the package swarmp2p-validator. An existing swarm moves there, once all founders have approved.",
)
@click.option(
    "--without-masks",
    is_flag=True,
    help="If too few sites remain for secure aggregation, propose to continue with updates that they can read. Training "
    "goes on once all founders have approved.",
)
@click.option(
    "--recover",
    is_flag=True,
    help="After restoring this folder from an old backup, continue from the newest model that the partners can prove.",
)
@click.option(
    "--days",
    type=options.NumberRange(0.0, 36_500, min_open=True),
    help="Number of days until the memberships expire.  [default: 365]",
)
@click.option(
    "--max-weight",
    type=options.IntegerRange(1, 2**32 - 1),
    help="Maximum aggregation weight (number of samples) that each member may declare.  [default: no limit]",
)
@click.option(
    "--renew", multiple=True, metavar="PARTNER", help="Revoke this partner's invitation ticket and issue a new one."
)
@options.sandbox_options
@options.ranks_option
@options.launcher_option
@options.result_sharing_options
@_dashboard_option
@click.option(
    "--log",
    type=click.Choice(["live", "plain", "json"]),
    help="Format of the progress output during training. Accepts the same values as `swarmp2p run --log`.",
)
@exit_for_restart_on_error()
def open_command(
    home: Path,
    unconfined: bool,
    patience: float,
    ranks: int | None,
    launcher: str | None,
    dashboard: bool,
    log: str | None,
    share_results: str | None,
    share_local_model: bool | None,
    purpose: str | None = None,
    consortium: bool = False,
    again: bool = False,
    recover: bool = False,
    without_masks: bool = False,
    **open_options: Any,
) -> None:
    """Invite partners, create the swarm, and start training.

    Run this command in a project folder. It prints an invitation ticket, a line of text, for you to send to each
    PARTNER. Every partner becomes a founder. Once all of them have accepted the swarm's settings and training script,
    the swarm is created and the command continues like `swarmp2p run`.

    You can stop the command at any time. To resume, run it again, with or without the partners' names.

    Partners must be able to reach one port on this machine, or a --relay. They do not need to open any port themselves.
    """
    if consortium:
        open_consortium(purpose, dashboard, open_options)
        return
    folder = ProjectDir.require(Path())
    if (folder / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE).exists():
        raise ConfigError(
            "This project folder belongs to a swarm that someone else set up.",
            "Run `swarmp2p accept` to join that swarm.",
        )
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.hosting.node_settings import NodeSettings
    from swarmp2p.project.continuation import (
        move_if_asked,
        ordering_recovery,
        return_from_interrupted_move,
        unmask_if_asked,
    )
    from swarmp2p.project.fits.next_fit import begin_next_fit_as_founder, finish_interrupted_move
    from swarmp2p.project.founding.open import (
        SwarmFoundingCommandOptions,
        apply_founding_options,
        found_swarm_and_invite_partners,
    )

    founding = SwarmFoundingCommandOptions(
        **open_options, share_results=share_results, share_local_model=share_local_model
    )
    runner = make_script_runner(folder, home, unconfined, patience, ranks=ranks, launcher=launcher)
    finish_interrupted_move(folder)
    return_from_interrupted_move(folder, runner.home)
    if recover and (again or founding.validators or not (folder / MANIFEST_FILE).exists()):
        raise click.UsageError(
            f"--recover needs the {MANIFEST_FILE} from your backup, and cannot be combined with --again or --validators."
        )
    if without_masks and (again or recover or not (folder / MANIFEST_FILE).exists()):
        raise click.UsageError(
            "--without-masks applies to an existing swarm, and cannot be combined with --again or --recover. For a new "
            'swarm, set `merge.codec = "plain"` in draft.toml.'
        )
    if again and (folder / MANIFEST_FILE).exists():
        # A mistyped name must not end the current fit.
        partners = apply_founding_options(NodeSettings.load(runner.home), founding, founded=False).partners
        has_stopped = HistorySource(folder / MANIFEST_FILE, runner.home).find_final_record() is not None
        echo(begin_next_fit_as_founder(folder, runner.home, partners, has_stopped=has_stopped))
    if not (folder / MANIFEST_FILE).exists():
        settle_purpose(folder.path, purpose)
    elif purpose and purpose.split() != load_manifest(folder / MANIFEST_FILE).purpose.split():
        raise ConfigError("The purpose of an existing swarm cannot change.", "Omit --purpose, or create a new project.")
    with ExitStack() as stack, unwrapped():
        if dashboard:
            _start_dashboard(stack, folder, runner.home, "open")
        if (folder / MANIFEST_FILE).exists():
            unmask_if_asked(folder, runner.home, without_masks, echo)
            move_if_asked(folder, runner.home, founding.validators, echo)
        found_swarm_and_invite_partners(runner, founding, echo, stack)
        if recover:
            stack.enter_context(ordering_recovery(folder, runner.home))
        while execute_run_command(Path(MANIFEST_FILE), home, runner, log=log):
            pass


class _ApprovalDeclinedError(ConfigError):
    """An error raised when the user answers no to a prompt to approve joining a swarm or changing its training script."""


@contextmanager
def _exit_if_not_approved() -> Iterator[None]:
    """Exit with code 1 if the user answers no to an approval prompt in the `with` block. This is a valid choice and is
    not printed as an error.
    """
    try:
        yield
    except _ApprovalDeclinedError as answer:
        echo(str(answer))
        sys.exit(1)


def _make_approval_prompter(
    yes: bool, code: str | None, folder: ProjectDir, *, has_ticket: bool = False
) -> "ApprovalPrompter":
    from swarmp2p.project.reviews.approval import ApprovalPrompter

    def ask(question: str) -> None:
        try:
            if yes or click.confirm(question):
                return
        except click.Abort:
            echo()
        raise _ApprovalDeclinedError(
            f"The review was not approved, so nothing was signed and no one was notified. You can read the "
            f"files in {folder.path}.",
            "To approve, run this command again and answer y, or pass `--yes CODE` with the code at the top of the review."
            + " To notify the sender that you decline the invitation, run `swarmp2p accept --decline`." * has_ticket,
        )

    ask_about_table = partial(ask_about_codes, folder) if has_ticket and not yes else None
    return ApprovalPrompter(echo, ask, yes, code, ask_about_table)


def _split_ticket_and_approval_code(words: tuple[str, ...], yes: bool) -> tuple[str, str | None]:
    """Separate the arguments of `swarmp2p accept` into an invitation ticket and an approval code. Either may be
    missing.

    The approval code is the short hash of the document that the user has read and approves.
    """
    from swarmp2p.project.reviews.approval import parse_approval_code

    spaced_code = parse_approval_code(" ".join(words))
    codes = {word: code for word in words if (code := parse_approval_code(word))}
    ticket = "" if spaced_code else " ".join(word for word in words if word not in codes)
    if len(codes) > 1 or ((spaced_code or codes) and not yes):
        raise click.UsageError(
            "The approval code from REVIEW.md must be passed once, as `--yes CODE`. To be prompted "
            "for approval instead, omit the code."
        )
    if yes and 0 < len(ticket) < _MIN_JOIN_TICKET_LENGTH:
        raise click.UsageError(
            f"{ticket!r} is neither an invitation ticket nor a review code. To approve the review document "
            f"(REVIEW.md), copy the complete code (five groups of characters) from its first line."
        )
    return ticket, spaced_code or next(iter(codes.values()), None)


@click.command("accept")
@click.argument("ticket", nargs=-1, metavar="[TICKET]")
@click.option(
    "--data",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Your site's table. It stays where it is, and data/ gets a link to it.",
)
@click.option(
    "--folder",
    type=options.DIRECTORY_PATH_TYPE,
    help="Directory in which to create the project.  [default: the name in the invitation ticket]",
)
@options.make_rpc_url_option(help="RPC URL of your own node on the swarm's blockchain. May be repeated.")
@click.option(
    "--yes",
    is_flag=True,
    help="Approve the review document (REVIEW.md) without prompting. With `--yes CODE`, approve it only if CODE "
    "matches the code on its first line.",
)
@click.option("--decline", is_flag=True, help="Decline the invitation and notify its sender.")
@click.option(
    "--again",
    is_flag=True,
    help="Review and join the next fit of a table's model, which the founder has begun with `swarmp2p open --again`. Run it "
    "in the project folder. The earlier fit moves to fits/. If the terms differ from its terms, --yes needs the review's "
    "code.",
)
@options.network_options
@options.result_sharing_options
@options.peer_home_option
@options.account_options
@options.sandbox_options
@_dashboard_option
@exit_for_restart_on_error()
def accept_command(
    ticket: tuple[str, ...], folder: Path | None, rpc: tuple[str, ...], yes: bool, unconfined: bool, patience: float,
    dashboard: bool, home: Path, decline: bool, data: Path | None = None, again: bool = False, **settings: Any,
) -> None:  # fmt: skip
    """Review an invitation, approve it, and join the swarm.

    TICKET is the invitation ticket that you received. The command creates a project folder with your key, the swarm's
    settings, its training script, and a summary (REVIEW.md) for your IT department and your data protection officer.
    Pass your table with --data, or put your files into data/ in that folder. The script is tested on one batch in the
    sandbox, and you are then asked to approve the review. You can run the command again at any time.

    Every review has a code that identifies its content. If anything changed since the last review, the command stops,
    shows the difference and keeps the old review. Approve the new one with `--yes CODE`, or run the command again to be
    prompted.

    A ticket can also invite your site to a consortium, a group of sites that run studies together. The command then
    creates a folder for your site, asks the consortium to admit the site, and prints the fingerprint of the site's key.

    If you have already joined, run the command in your project folder without TICKET to review a proposed change to the
    training script or a continuation in another contract, or to decide
    on your site's small groups when a table's fit waits for that.
    """
    from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
    from swarmp2p.project.continuation import review_continuation
    from swarmp2p.project.fits.next_fit import finish_interrupted_move
    from swarmp2p.project.founding import accept
    from swarmp2p.sandbox.dry_run import TrainingScriptRunner

    directory = folder or Path()
    is_home_explicit = click.get_current_context().get_parameter_source("home") is ParameterSource.COMMANDLINE
    if decline and yes:
        raise click.UsageError("--decline and --yes cannot be used together. Pass only one of them.")
    text, code = _split_ticket_and_approval_code(ticket, yes)
    refuse_study_run(directory, "accept an invitation or a change of the training script")
    parsed_ticket = InvitationTicket.read(text) if text else None
    finish_interrupted_move(ProjectDir(directory.resolve()))
    if again and (accept.has_joined_swarm(directory) or accept.read_stored_invitation_ticket(directory) is None):
        _begin_next_fit(directory, parsed_ticket, declines=decline)
    if not text and not accept.has_joined_swarm(directory):
        parsed_ticket = accept.read_stored_invitation_ticket(directory)
    if parsed_ticket is None:
        project = ProjectDir.require(directory, "pass your invitation ticket: `swarmp2p accept TICKET`")
        if data is not None:
            raise click.UsageError("--data applies only before you have joined. Replace the file in data/ instead.")
        if decline or any(value not in (None, ()) for value in settings.values()):
            raise click.UsageError(
                "You have already joined this swarm, so `swarmp2p accept` no longer accepts --decline or peer "
                "options such as --listen. Pass peer options to `swarmp2p run`, or leave the swarm with "
                "`swarmp2p leave swarm.toml`."
            )
        with _exit_if_not_approved(), unwrapped():
            manifest, home = (
                options.require_manifest(directory / MANIFEST_FILE),
                home if is_home_explicit else directory / PEER_HOME_DIR,
            )
            if review_continuation(project, home, _make_approval_prompter(yes, code, project)):
                return
            if not answer_open_question(manifest, home, is_unattended=yes):
                make_script_change_vote_command(manifest, home, unconfined, patience, yes=yes, code=code).accept()
        return
    if parsed_ticket.for_device:
        raise ConfigError(
            "This ticket is for a device of a fleet, which runs its own learner.",
            "Save the ticket in a file, and run `swarmp2p run MODULE:LEARNER --ticket FILE`.",
        )
    if is_home_explicit:
        raise click.UsageError(
            "--home cannot be used with an invitation ticket, because the home directory is always me/ in the "
            "new project folder. Use --folder to choose that folder."
        )
    if parsed_ticket.consortium is not None:
        join_consortium(
            parsed_ticket, folder, data, {"rpc": rpc, "decline": decline, "dashboard": dashboard, **settings}
        )
        return
    project = accept.prepare_project_dir(parsed_ticket, folder)
    if data is not None:
        project.link_data(data, may_replace=not accept.has_joined_swarm(project.path))
    if accept.has_joined_swarm(project.path):
        echo(_describe_joined_project(project, unconfined))
        return
    if decline:
        accept.decline_invitation_ticket(project, parsed_ticket)
        echo("Declined the invitation and notified its sender. If you change your mind, run `swarmp2p accept`.")
        return
    hint = f" To train on your own data, pass --data FILE, or put your files into its {DATA_DIR}/ directory."
    echo(f"The project folder is {project.path}.{'' if project.own_data else hint}")
    with _exit_if_not_approved(), ExitStack() as stack, unwrapped():
        if dashboard:
            _start_dashboard(stack, project, project / PEER_HOME_DIR, "accept")
        runner = TrainingScriptRunner(project, project / PEER_HOME_DIR, not unconfined, patience)
        terms = accept.review_and_join_swarm(
            runner, parsed_ticket, rpc, _make_approval_prompter(yes, code, project, has_ticket=True), **settings
        )
    _report_membership(terms, rpc)
    echo(_describe_next_step(project, unconfined))


def _begin_next_fit(directory: Path, ticket: "InvitationTicket | None", *, declines: bool) -> None:
    """Put the fit in `directory` aside. `ticket` is needed only if the founder has issued another one."""
    from swarmp2p.project.fits.next_fit import begin_next_fit_as_partner
    from swarmp2p.project.founding import accept

    stored = accept.read_stored_invitation_ticket(directory)
    if stored is None:
        raise ConfigError(
            f"--again needs the project folder of a partner, but {directory.absolute()} is none.",
            "Change to the folder that `swarmp2p accept` created. A new partner omits --again, and the founder runs "
            "`swarmp2p open --again`.",
        )
    if ticket is not None and (ticket.inviter, ticket.folder) != (stored.inviter, stored.folder):
        raise ConfigError(
            "This ticket belongs to another project or inviter.", "Accept it in a new folder, without --again."
        )
    if declines:
        raise click.UsageError("--again and --decline cannot be used together. Ask the founder to leave your site out.")
    with unwrapped():
        echo(begin_next_fit_as_partner(ProjectDir.require(directory), ticket or stored))


def _describe_joined_project(project: ProjectDir, unconfined: bool) -> str:
    """Return the next step for a site that has joined. If it has skipped a fit, its ticket may be for the next one."""
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.reporting.fit_stage import read_saved_stage

    text = f"You have already joined this swarm. {_describe_next_step(project, unconfined)}"
    if read_saved_stage(project / PEER_HOME_DIR, load_manifest(project / MANIFEST_FILE).contract) is None:
        return text
    return f"{text}\nIf the ticket is for another fit, run `swarmp2p accept --again` in {project.path} instead."


def _describe_next_step(project: ProjectDir, unconfined: bool) -> str:
    cd_prefix = "" if project.path == Path.cwd() else f"cd {shlex.quote(os.path.relpath(project.path))} && "
    return f"To start training, run: {cd_prefix}swarmp2p run{' --no-sandbox' * unconfined}"


def _report_membership(terms: "Manifest", rpc: tuple[str, ...]) -> None:
    from swarmp2p.peer.hosting.invitation_ticket import address_set_fingerprint

    for url in filter(url_contains_secret, () if RPC_ENV_VAR in os.environ else rpc):
        echo(
            f"The RPC URL for {redact_url(url)} contains a secret, so it was not saved in {MANIFEST_FILE}. Set "
            f"the environment variable {RPC_ENV_VAR} to the full URL.",
            err=True,
        )
    echo(
        f"You are now a member of {terms.name!r}. To verify the founders' keys, check that every founder sees "
        f"this same fingerprint: {address_set_fingerprint(*terms.founders)}"
    )


def make_script_change_vote_command(
    manifest: Path, home: Path, unconfined: bool, patience: float, *, yes: bool, code: str | None = None
) -> "ScriptChangeVoteCommand":
    """Build the `ScriptChangeVoteCommand` for a command that proposes or accepts a change of the training script.

    Args:
        manifest: The path of the manifest.
        home: The member's home directory.
        unconfined: Whether the script runs without a sandbox.
        patience: Seconds after which a silent script counts as hung.
        yes: Whether to approve without asking the user.
        code: The short hash of the document describing the change, if the user has approved it in advance.

    Raises:
        ConfigError: If the manifest is not in a project directory, the member has not joined yet, or the account cannot
            sign on this machine.
    """
    from swarmp2p.common.home import use_peer_home_dir
    from swarmp2p.control.chain.accounts import ByHand
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.project.program_vote import ScriptChangeVoteCommand

    refuse_study_run(manifest.parent, "change the training script")
    folder, terms, account = ProjectDir.require(manifest.parent), load_manifest(manifest), resolve_account(home)
    if isinstance(account, ByHand):
        raise ConfigError(
            "A change to the training script must be signed with a private key, so --owner alone is not enough.",
            "Omit --owner to sign with the key in your home directory, or pass --signer.",
        )
    click.get_current_context().with_resource(use_peer_home_dir(home))
    runner = make_script_runner(folder, home, unconfined, patience, require_member=True)
    return ScriptChangeVoteCommand(
        runner,
        terms,
        _make_approval_prompter(yes, code, folder),
        partial(sign_document, account=account, manifest=terms),
    )


def issue_join_ticket(manifest: "Manifest", home: Path, name: str, days: float, max_weight: int | None) -> None:
    """Issue and print an invitation ticket, the line of text with which a new partner joins. This implements `swarmp2p
    invite --ticket`.

    An unused earlier ticket with the same name becomes void, and its pending invitation is removed.

    Args:
        manifest: The manifest of the swarm.
        home: The home directory of the inviting member.
        name: The partner's name.
        days: The validity of the partner's membership in days.
        max_weight: The largest aggregation weight that the partner may declare, or None for the default.

    Raises:
        ConfigError: If the project has no initial model, the node's address is unknown, or a partner of that name has
            already joined.
        NotAMember: If the key in `home` is not a member that signs for itself.
    """
    from multiaddr import Multiaddr

    from swarmp2p.control.chain.idempotency import open_verified_contract_client
    from swarmp2p.control.terms.document_store import BallotAndInvitationStore
    from swarmp2p.control.terms.invitation import Invitation
    from swarmp2p.dataplane.network.addresses import host_and_port
    from swarmp2p.peer.hosting.node_settings import NodeSettings
    from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore, require_valid_member_name
    from swarmp2p.project.fits.progress import describe_membership_change

    folder = ProjectDir.require(
        click.get_current_context().params["manifest"].parent, "invite the partner by ADDRESS instead of with --ticket"
    )
    refuse_study_run(folder.path, "issue an invitation ticket")
    if not (folder / INITIAL_MODEL_FILE).exists():
        raise ConfigError(
            f"The project folder has no initial model ({INITIAL_MODEL_FILE}), which a new partner needs to download.",
            "Copy the swarm's initial model to that file.",
        )
    key, tickets = key_of(home), TicketStore(home)

    async def read_addresses() -> tuple[str, ...]:
        async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
            if (await contract.state()).owned_by(key.address) is None:
                if key.address in manifest.founders and not (await contract.member(key.address)).term:
                    raise NotAMember(
                        "Cannot invite a partner, because your own node has not joined the swarm yet.",
                        "Leave `swarmp2p open` or `swarmp2p run` running, and try again once training has begun.",
                    )
                raise NotAMember(
                    f"Cannot issue an invitation ticket, because your key 0x{key.address.hex()} is not a "
                    f"member's account. It may be a node key, which can train for a member but cannot sign invitations.",
                    "Pass the partner's account ADDRESS instead of --ticket, and have a member sign the "
                    "resulting invitation file.",
                )
            return (await contract.addresses()).get(key.address, ())

    endpoints = [host_and_port(Multiaddr(address)) for address in trio.run(read_addresses)]
    if not endpoints:
        raise ConfigError(
            "Cannot issue an invitation ticket, because your node has not published its network address yet.",
            "Start it with `swarmp2p run`, then try again.",
        )
    previous = tickets.all().get(require_valid_member_name(name))
    if previous is not None and previous.used:
        raise ConfigError(
            f"A partner named {name} has already joined with an invitation ticket.",
            "Choose a different name for --ticket.",
        )
    store = BallotAndInvitationStore(home / INVITATIONS_AND_BALLOTS_FOLDER)
    for id_, document in store.documents().items():
        if isinstance(document, Invitation) and previous is not None and document.invite.invitee == previous.address:
            store.remove(id_)
    issued = tickets.put(
        IssuedInvitationTicket(name, days, NodeSettings().max_weight if max_weight is None else max_weight)
    )
    ticket = issued.ticket(manifest.name, key, endpoints, home)
    echo(
        f"Send this command to {name} over a trusted "
        f"channel{' (it replaces their previous invitation ticket)' * (previous is not None)}:"
    )
    echo(f"\n  swarmp2p accept {ticket}\n")
    echo(f"{name} must be able to reach your running node at {ticket.endpoints_text}.")
    echo(
        "After the partner accepts, other members sign the invitation with `swarmp2p vote sign ID` (see "
        "`swarmp2p vote list`)."
    )
    if warning := describe_membership_change(folder.path, home, manifest, is_leaving=False):
        echo(warning, err=True)
