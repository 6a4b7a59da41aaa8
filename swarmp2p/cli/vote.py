"""The `swarmp2p vote` commands, with which members propose, sign and execute joint decisions."""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import ContractReader, HistorySource
from swarmp2p.cli.home_chain import needs_chain, stores_chain, use_chain
from swarmp2p.cli.pending_votes import format_signers, load_member_names, prefix_addresses_with_names
from swarmp2p.cli.rollback_target import describe_rollback_target, is_rollback
from swarmp2p.cli.signing import (
    check_optional_home_directory,
    require_document_of_swarm,
    resolve_account,
    run_ignoring_already_done_error,
    sign_document,
    sign_document_for_contract,
)
from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import CONTENT_STORE_FOLDER, INVITATIONS_AND_BALLOTS_FOLDER, key_of
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import BallotRefused, ConfigError, SwarmError, SwarmWaiting, TransactionFailed
from swarmp2p.core.types import NO_ADDRESS, Address, Phase, VoteKind, iter_bits
from swarmp2p.programs.project_dir import TRAINING_SCRIPT_VERSIONS_DIR, ProjectDir

if TYPE_CHECKING:
    from swarmp2p.control.terms.ballot import Ballot
    from swarmp2p.control.terms.document_store import BallotAndInvitationStore, BallotOrInvitation
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.core.chain_view import View
    from swarmp2p.core.config import Config
    from swarmp2p.core.training_summary import TrainingSummary

DEFAULT_VOTE_VALIDITY_DAYS, MAX_VOTE_VALIDITY_DAYS = 7.0, 60.0
"""The default and the longest validity of a vote in days. Peers reject longer ones (see `peer.votes.proposals`)."""
PROPOSAL_POLL_INTERVAL = 0.2
"""Seconds between checks of the directory in which a running peer stores pending proposals."""


@click.group("vote")
def vote_command() -> None:
    """Propose and sign joint decisions, such as expelling a member.

    One member proposes a decision, and others sign it. To pass, a proposal needs signatures from more than half of the
    voters, and the signers must outnumber the colluding members that the swarm tolerates. The voters are the active
    members, plus those that are idle only because a merge excluded their update. Anyone can submit a passed proposal
    to the swarm's contract.

    If your peer is running, it forwards proposals and signatures to other members, and executes proposals that have
    passed. You can also exchange the ballot files manually. If several members propose the same decision, their
    signatures count toward the same ballot.

    You can also propose and sign while no peer is running, such as to reopen a finished swarm. If the blockchain does not
    answer, the commands use the local record in your home directory.
    """


_output_file_option = click.option(
    "--out", type=options.OUTPUT_FILE_TYPE, help="Also write the signed proposal to this file."
)
_member_argument = click.argument("member", type=options.ETHEREUM_ADDRESS_TYPE)


def _make_vote_subcommand_decorator(
    name: str, *extra_options: options.OptionDecorator
) -> Callable[[Callable[..., "_VoteProposalFields"]], None]:
    """Return a decorator that registers a `vote` subcommand which proposes a vote.

    The decorated function receives the values of `extra_options` and returns the `_VoteProposalFields` to propose.
    """

    def decorate(build_request: Callable[..., "_VoteProposalFields"]) -> None:
        @vote_command.command(name)
        @options.combine_options(
            options.manifest_argument, options.peer_home_option, options.account_options, *extra_options
        )
        @click.option(
            "--days",
            type=options.NumberRange(0.0, MAX_VOTE_VALIDITY_DAYS, min_open=True),
            default=DEFAULT_VOTE_VALIDITY_DAYS,
            help="Number of days until the proposal expires.",
        )
        @_output_file_option
        @wraps(build_request)
        def command(manifest: Path, home: Path, days: float, out: Path | None, **kwargs: Any) -> None:
            _propose_vote(manifest, home, out, days, build_request(**kwargs))

    return decorate


@dataclass(frozen=True, slots=True)
class _VoteProposalFields:
    """The fields of a decision that a member proposes for a vote, such as expelling a member, as `create_vote_proposal`
    accepts them.
    """

    kind: VoteKind
    target: Address = NO_ADDRESS
    arg: int = 0
    is_relative: bool = False
    """Whether `arg` is added to the number of rounds merged so far."""


@_make_vote_subcommand_decorator(
    "expel", _member_argument, click.option("--slash", is_flag=True, help="Also confiscate (slash) the member's stake.")
)
def expel(member: Address, slash: bool) -> _VoteProposalFields:
    """Propose to expel MEMBER from the swarm permanently.

    MEMBER is the member's account address.
    """
    return _VoteProposalFields(VoteKind.EXPEL_AND_SLASH if slash else VoteKind.EXPEL, member)


@_make_vote_subcommand_decorator("acquit", _member_argument)
def acquit(member: Address) -> _VoteProposalFields:
    """Propose to reverse the expulsion of MEMBER.

    The member can then be invited again, and keeps any stake that has not been slashed yet.
    """
    return _VoteProposalFields(VoteKind.ACQUIT, member)


@_make_vote_subcommand_decorator("rollback", click.argument("round", type=options.IntegerRange(0)))
def rollback(round: int) -> _VoteProposalFields:
    """Propose to roll back to the aggregated model of ROUND.

    ROUND is the contract's number for the round, and round 0 is the contract's initial model. Where it differs from the
    round of the training, `swarmp2p rounds` shows both, and the proposal names both.

    Only a member that still stores that model can propose the rollback, and its peer executes it. By default, peers
    store only the latest model and the best model. To keep earlier ones too, set keep_rounds under [local] in swarm.toml.
    """
    return _VoteProposalFields(VoteKind.ROLLBACK, arg=round)


@_make_vote_subcommand_decorator("stop")
def stop() -> _VoteProposalFields:
    """Propose to stop the swarm."""
    return _VoteProposalFields(VoteKind.STOP)


@_make_vote_subcommand_decorator(
    "reopen", click.argument("max_rounds", type=options.make_round_count_click_type(minimum=1))
)
def reopen(max_rounds: tuple[int, bool]) -> _VoteProposalFields:
    """Propose to resume a stopped swarm from its best model.

    MAX_ROUNDS is the new total number of aggregated rounds, or +N for N more rounds. A table's fit that is complete does
    not continue. Start the next one with `swarmp2p open --again`.

    If the swarm pays rewards, the new rounds need new funding. Unspent rewards from the earlier rounds go back to their
    funders (`swarmp2p refund`). In swarms that use version 1 of the smart contracts, unspent rewards stay in the reward
    pool instead.
    """
    number, from_now = max_rounds
    return _VoteProposalFields(VoteKind.REOPEN, arg=number, is_relative=from_now)


@vote_command.command("program")
@options.combine_options(
    options.manifest_argument, options.peer_home_option, options.account_options, options.sandbox_options
)
@click.option(
    "--days",
    type=options.NumberRange(0.0, MAX_VOTE_VALIDITY_DAYS, min_open=True),
    default=DEFAULT_VOTE_VALIDITY_DAYS,
    help="Number of days until the proposal expires.",
)
@needs_chain
def program(manifest: Path, home: Path, unconfined: bool, patience: float, days: float) -> None:
    """Propose the files in program/ as the new training script.

    The command first checks that the script can train on one batch on this machine, and that its model is compatible
    with the swarm's. Other members review and sign the change with `swarmp2p accept`. The change needs enough
    signatures to take effect. Even then, a member switches to the new script only after signing the change.
    """
    from swarmp2p.cli.consortium import make_script_change_vote_command

    make_script_change_vote_command(manifest, home, unconfined, patience, yes=True).propose(days)


@vote_command.command("list")
@options.manifest_argument
@options.peer_home_option
@click.option(
    "--wait",
    type=options.NumberRange(0.0),
    help="Wait up to this many seconds for a proposal or invitation that you have not signed yet.",
)
def list_(manifest: Path, home: Path, wait: float | None) -> None:
    """List pending proposals, invitations and founders' decisions, and who signed them."""
    from swarmp2p.control.terms.ballot import Ballot, votes_needed
    from swarmp2p.control.terms.document_store import describe_ballot_or_invitation, is_ballot_or_invitation_used
    from swarmp2p.control.terms.pending_decisions import list_open_decisions
    from swarmp2p.peer.files.roster_file import RosterFile

    store = _open_vote_and_invitation_store(check_optional_home_directory(home))
    source = HistorySource(manifest, home)
    terms = source.manifest
    term_by_owner: dict[Address, int] = {}

    async def read_contract(contract: ContractReader) -> "tuple[View, bytes, Config, Address | None]":
        view = await contract.state()
        term_by_owner.update({member.owner: member.term for member in view.members})
        for known in store.documents().values():
            # A member that left or was expelled is no longer in the view.
            if not isinstance(known, Ballot) and known.invite.invitee not in term_by_owner:
                term_by_owner[known.invite.invitee] = (await contract.member(known.invite.invitee)).term
        own_owner = None if wait is None else await contract.owner_of(key_of(home).address)
        return view, await contract.domain(), await contract.config(), own_owner

    view, domain, config, own_owner = source.use_contract(read_contract)

    def is_pending(document: "BallotOrInvitation") -> bool:
        """Return whether a document is for this swarm and not yet executed or used. A home keeps past ones for a while."""
        if (document.chain_id, document.contract) != (terms.chain_id, terms.contract):
            return False
        term = 0 if isinstance(document, Ballot) else term_by_owner.get(document.invite.invitee, 0)
        return not is_ballot_or_invitation_used(document, view, term)

    def read_pending() -> "dict[str, BallotOrInvitation]":
        return {id_: stored for id_, stored in store.documents().items() if is_pending(stored)}

    roster = RosterFile(expand_user(home), terms.founders[0])

    def has_unsigned_decision() -> bool:
        decisions = list_open_decisions(roster.refresh(), terms, view) if own_owner in terms.founders else []
        return any(own_owner not in decision.signers for decision in decisions)

    documents = read_pending()
    if wait is not None:
        deadline = time.monotonic() + wait
        while (
            all(own_owner in document.signers(domain) for document in documents.values())
            and not has_unsigned_decision()
        ):
            if time.monotonic() > deadline:
                raise SwarmWaiting(
                    f"No proposal or invitation to sign arrived in {home} within {wait:g} s.",
                    "Check that a peer is running with that home directory.",
                )
            time.sleep(PROPOSAL_POLL_INTERVAL)
            documents = read_pending()
    names = load_member_names(manifest)
    summary = _read_summary_for_rollbacks(source, home, documents.values())
    for id_, document in documents.items():
        subject = prefix_addresses_with_names(describe_ballot_or_invitation(document, terms.min_stake), names)
        subject += describe_rollback_target(document, summary)
        needed = (
            f", {_format_signatures_needed(votes_needed(view, config.min_decision_signatures))}"
            if isinstance(document, Ballot)
            else ""
        )
        echo(f"{id_}: {subject}; signed by {format_signers(document.signers(domain), names)}{needed}")
    for decision in list_open_decisions(roster.refresh(), terms, view):
        signers = format_signers([*decision.signers], {**roster.current.names, **names})
        echo(
            f"{decision.id}: {decision.description}; signed by {signers}, {decision.needed} founders' signatures needed"
        )
    if (home / TRAINING_SCRIPT_VERSIONS_DIR).is_dir():
        from swarmp2p.project.program_versions import TrainingScriptStore

        known = TrainingScriptStore(home).read_state()
        if known.changes.keys() - known.accepted - {known.running}:
            echo(
                "A change to the training script is also waiting for your approval. Run `swarmp2p accept` to review it.",
                err=True,
            )


@vote_command.command("sign")
@options.manifest_argument
@click.argument("paper", metavar="PROPOSAL_ID")
@options.peer_home_option
@options.account_options
@options.external_signature_option
@_output_file_option
def sign(manifest: Path, paper: str, home: Path, signature: bytes | None, out: Path | None) -> None:
    """Sign a pending proposal, invitation or founders' decision.

    PROPOSAL_ID is an ID from `swarmp2p vote list`, or the path of a ballot or invitation file.
    """
    from swarmp2p.control.terms.document_store import describe_ballot_or_invitation
    from swarmp2p.control.terms.pending_decisions import DECISION_ID_PREFIX

    if paper.startswith(DECISION_ID_PREFIX) and not Path(paper).is_file():
        _sign_decision(manifest, home, paper)
        return
    account = resolve_account(home)
    document = _load_vote_or_invitation(paper, home)
    source = HistorySource(manifest, home)
    terms = source.manifest
    require_document_of_swarm(document, terms)

    async def add_signature(contract: ContractReader) -> "BallotOrInvitation":
        return await sign_document_for_contract(contract, document, account, terms)

    if signature is None:
        signed_document = source.use_contract(add_signature, prefers_chain=True)
    else:  # Only the blockchain can verify the signature of a wallet contract.
        with use_chain(home, manifest):
            signed_document = trio.run(sign_document, document, account, terms, signature)
    if signed_document is document:
        return
    merged = _open_vote_and_invitation_store(home).add(signed_document)
    if out is not None:
        merged.save(out)
    elif Path(paper).is_file():
        merged.save(Path(paper))
    names = load_member_names(manifest)
    subject = prefix_addresses_with_names(describe_ballot_or_invitation(merged, terms.min_stake), names)
    subject += describe_rollback_target(merged, _read_summary_for_rollbacks(source, home, [merged]))
    echo(f"Signed: {subject}; it now has {len(merged.signatures)} signature(s).")
    _explain_later_delivery(source)


def _sign_decision(manifest: Path, home: Path, id_: str) -> None:
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.control.terms.pending_decisions import find_decision
    from swarmp2p.peer.files.roster_file import RosterFile

    terms = load_manifest(manifest)
    key = key_of(home)
    roster = RosterFile(expand_user(home), terms.founders[0])
    decision = find_decision(roster.current, terms, id_, key.address)
    roster.endorse(decision.entries, key)
    count = len({*decision.signers, key.address})
    echo(f"Signed: {decision.description}; it now has {count} of {decision.needed} signatures. Your peer passes it on.")


def _explain_later_delivery(source: HistorySource) -> None:
    if source.outage is not None:
        echo("Your signature reaches the other members when their peers and yours next run together.", err=True)


@vote_command.command("send")
@options.manifest_argument
@click.argument("paper", metavar="PROPOSAL_ID")
@options.peer_home_option
@options.max_gas_price_option
@needs_chain
def send(manifest: Path, paper: str, home: Path, max_gas_price: float | None) -> None:
    """Execute a proposal that has enough signatures.

    PROPOSAL_ID is an ID from `swarmp2p vote list`, or the path of a ballot file. Anyone can execute the proposal. The
    command first reports any expired memberships to the contract, so that those members no longer count as voters.

    To execute a rollback to an earlier model, use the home directory of a member whose peer still stores that model.
    Without that model, training could not continue.
    """
    from swarmp2p.control.chain.idempotency import IdempotentCommandInvocation, open_verified_contract_client
    from swarmp2p.control.terms.ballot import (
        Ballot,
        describe_vote,
        project_state_after_membership_expiry,
        validate_ballot_for_execution,
    )
    from swarmp2p.control.terms.document_store import ballot_or_invitation_id

    key = key_of(home)
    ballot = _load_vote_or_invitation(paper, home)
    if not isinstance(ballot, Ballot):
        raise ConfigError(
            f"{paper} is an invitation, so `swarmp2p vote send` cannot execute it.",
            "The invitee uses it with `swarmp2p join --invitation`.",
        )

    command = IdempotentCommandInvocation(home, f"vote {ballot_or_invitation_id(ballot)}", "vote")

    async def execute() -> None:
        async with open_verified_contract_client(manifest, key, command, max_gas_price) as (contract, terms):
            now, view = contract.now(), await contract.state()
            unexpired_view = project_state_after_membership_expiry(view, now)
            signatures = validate_ballot_for_execution(
                ballot,
                chain_id=terms.chain_id,
                contract=terms.contract,
                domain=await contract.domain(),
                view=unexpired_view,
                now=now,
                min_votes=(await contract.config()).min_decision_signatures,
            )
            if ballot.vote.kind is VoteKind.ROLLBACK and (
                ballot.vote.arg or not _has_initial_model_file(manifest, terms)
            ):
                await _require_rollback_target_available(home, contract, ballot.vote.arg)
            if unexpired_view.voters != view.voters:
                # Someone else may have reported the expiry to the contract in the meantime.
                with suppress(TransactionFailed):
                    await contract.advance(list(iter_bits(view.voters & ~unexpired_view.voters)))
            if stores_chain(home, manifest):  # Later commands must not rely on the record until a peer has updated it.
                _open_vote_and_invitation_store(home).add(ballot)
            await contract.execute(ballot.vote, signatures)
            echo(f"Executed the vote: {describe_vote(ballot.vote)}.")

    run_ignoring_already_done_error(execute)


def _has_initial_model_file(manifest: Path, terms: "Manifest") -> bool:
    """Return whether the project directory has the swarm's initial model, which the node loads from there if training
    is rolled back to it.
    """
    from swarmp2p.control.admin.founding import check_genesis_model_file

    if ProjectDir.detect(manifest.parent) is not None:
        with suppress(SwarmError):
            check_genesis_model_file(terms, manifest.with_name(INITIAL_MODEL_FILE))
            return True
    return False


async def _require_rollback_target_available(home: Path, contract: ContractReader, round_: int) -> None:
    """Check that the model to roll back to, which `round_` produced, is available. Round 0 stands for the initial
    model.

    Raise `BallotRefused` if the peer's directory `home` stores models but not that one.
    """
    from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader

    archive = StoreDirectoryReader(home / CONTENT_STORE_FOLDER)
    model = (await contract.result(round_)).merged if round_ else (await contract.config()).genesis
    if not archive.is_empty and not archive.has(model):
        raise BallotRefused(
            f"Cannot roll back to round {round_}, because its model is not stored in this home directory. "
            f"Training can continue after a rollback only if a member has that model.",
            "Run the command with the home directory of a member whose peer stores the model. If that peer is "
            "running, it executes the rollback automatically.",
        )


def _propose_vote(manifest: Path, home: Path, out: Path | None, days: float, request: _VoteProposalFields) -> None:
    """Propose a decision for the members to vote on, or join an identical pending proposal. Sign it, store it in
    `home`, and print its ID.
    """
    from swarmp2p.control.chain.accounts import ByHand
    from swarmp2p.control.terms.ballot import (
        Ballot,
        create_vote_proposal,
        describe_vote,
        require_valid_member_to_vote_on,
        rounded_vote_deadline,
        select_ballots_to_sign_for_proposal,
        votes_needed,
    )
    from swarmp2p.control.terms.document_store import ballot_or_invitation_id
    from swarmp2p.control.terms.manifest import SECONDS_PER_DAY

    account = resolve_account(home)
    source = HistorySource(manifest, home)
    terms = source.manifest
    if request.kind is VoteKind.REOPEN:
        from swarmp2p.project.fits.progress import refuse_reopening_of_complete_fit

        refuse_reopening_of_complete_fit(manifest.parent, home.expanduser(), terms)

    async def build_ballots(contract: ContractReader) -> "tuple[list[Ballot], int]":
        view, config = await contract.state(), await contract.config()
        if request.target != NO_ADDRESS:
            target = await contract.member(await contract.owner_of(request.target))
            require_valid_member_to_vote_on(request.kind, target, config.founders, config.contracts)
            if request.kind is VoteKind.EXPEL and not target.term:
                echo(
                    f"0x{target.owner.hex()} has never been a member. If this vote passes, expelling the "
                    f"account will prevent it from joining.",
                    err=True,
                )
        if request.kind is VoteKind.REOPEN and source.uses_record and view.phase is not Phase.STOPPED:
            raise source.outage or ConfigError("Cannot reopen the swarm, because the local record lacks its end.")
        now, arg = contract.now(), request.arg + view.merged_rounds * request.is_relative
        vote = create_vote_proposal(
            view,
            request.kind,
            rounded_vote_deadline(now, days * SECONDS_PER_DAY),
            request.target,
            arg,
            config.contracts,
        )
        is_pending = any(is_rollback(each) and each.vote.arg == arg for each in store.documents().values())
        if (
            request.kind is VoteKind.ROLLBACK
            and not is_pending
            and (arg or not _has_initial_model_file(manifest, terms))
        ):
            await _require_rollback_target_available(home, contract, arg)
        ballots = select_ballots_to_sign_for_proposal(
            Ballot(terms.chain_id, terms.contract, vote), store.documents().values(), now, days * SECONDS_PER_DAY
        )
        if not isinstance(account, Key):  # A wallet is asked for one signature only.
            ballots = ballots[-1:] if not ballots[-1].signatures else ballots[:1]
        signed = [await sign_document_for_contract(contract, candidate, account, terms) for candidate in ballots]
        return signed, votes_needed(view, config.min_decision_signatures)

    store = _open_vote_and_invitation_store(home)
    ballots, needed = source.use_contract(build_ballots, prefers_chain=True)
    ballot, *_ = [store.add(candidate) for candidate in ballots]
    if out is not None:
        ballot.save(out)
    id_, count = ballot_or_invitation_id(ballot), len(ballot.signatures)
    is_unsigned = isinstance(account, ByHand) or not count
    signing_hint = (
        "not signed yet. Sign it in your wallet, then run: "
        f"swarmp2p vote sign {manifest} {id_} --owner … --signature 0x…"
    )
    state = (
        signing_hint
        if is_unsigned
        else f"signed {'once' if count == 1 else f'{count} times'}, {_format_signatures_needed(needed)}."
    )
    subject = prefix_addresses_with_names(describe_vote(ballots[0].vote), load_member_names(manifest))
    subject += describe_rollback_target(ballot, _read_summary_for_rollbacks(source, home, [ballot]))
    echo(f"{id_}: {subject}; {state}", err=is_unsigned)
    if not is_unsigned:
        _explain_later_delivery(source)


def _read_summary_for_rollbacks(
    source: HistorySource, home: Path, documents: "Iterable[BallotOrInvitation]"
) -> "TrainingSummary | None":
    """Return the summary of the training, or None if no document is a rollback. Only those name a round."""
    if not any(map(is_rollback, documents)):
        return None
    from swarmp2p.cli.recorded_contract import RecordedContract
    from swarmp2p.control.audit.record_tally import RecordTally
    from swarmp2p.peer.files.home_summary import read_training_summary

    async def summarize(contract: ContractReader) -> "TrainingSummary":
        view = await contract.state()
        rpc = None if isinstance(contract, RecordedContract) else contract.rpc
        tally = await RecordTally(expand_user(home), source.manifest).read(view, rpc)
        return read_training_summary(expand_user(home), source.manifest, view, tally)

    return source.use_contract(summarize)


def _format_signatures_needed(count: int) -> str:
    return "1 signature needed" if count == 1 else f"{count} signatures needed"


def _open_vote_and_invitation_store(home: Path) -> "BallotAndInvitationStore":
    from swarmp2p.control.terms.document_store import BallotAndInvitationStore

    return BallotAndInvitationStore(expand_user(home) / INVITATIONS_AND_BALLOTS_FOLDER)


def _load_vote_or_invitation(path_or_id: str, home: Path) -> "BallotOrInvitation":
    """Load a vote or invitation from a file, or by its ID from the home directory."""
    from swarmp2p.control.terms.document_store import read_ballot_or_invitation

    return (
        read_ballot_or_invitation(Path(path_or_id))
        if Path(path_or_id).is_file()
        else _open_vote_and_invitation_store(home).get(path_or_id)
    )
