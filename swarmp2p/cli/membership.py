"""Commands for keys and membership: `key`, `found`, `agree`, `terms`, `invite`, `join`, `leave` and `end`."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.signing import (
    TransactionCommandContext,
    format_utc,
    make_transaction_command_decorator,
    print_result,
    resolve_account,
    sign_document,
)
from swarmp2p.common.default_outputs import foreign_file_error, is_foreign_file, record_written_file
from swarmp2p.common.files import expand_user, require_safe_output_path, write_text
from swarmp2p.common.home import INVITATIONS_AND_BALLOTS_FOLDER, KEY_FILE, Home, key_of
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.urls import is_loopback_url, redact_url, url_contains_secret
from swarmp2p.core.errors import ConfigError, TransactionFailed
from swarmp2p.core.types import Address, Phase

if TYPE_CHECKING:
    from swarmp2p.control.terms.founder_agreement import Agreement, Consent
    from swarmp2p.control.terms.invitation import Invitation
    from swarmp2p.control.terms.manifest import Manifest


@click.group("key")
def key_command() -> None:
    """Create and manage the key that identifies a member.

    One secp256k1 key determines both your Ethereum address, which is used for invitations and payments, and your libp2p
    peer ID, which is used for connections. The key is stored in the file `key` in your home directory, and only you can
    read it. With `key new --keystore`, it is encrypted with the password in SWARMP2P_PASSWORD, in a format that any
    Ethereum wallet can open.

    To keep the owner key, which controls your membership and funds, off the machine that trains, create a separate node
    key there. Run `key consent` on that machine, and then `key name` with the owner key. The same two commands replace
    a lost or stolen node key.
    """


@key_command.command("new")
@options.peer_home_option
@click.option(
    "--keystore", is_flag=True, help="Encrypt the key with the password in the environment variable SWARMP2P_PASSWORD."
)
@options.json_output_option
def new(home: Path, keystore: bool, as_json: bool) -> None:
    """Generate a new key. An existing key is never overwritten."""
    password = os.environ.get("SWARMP2P_PASSWORD") if keystore else None
    if keystore and not password:
        raise click.UsageError("--keystore requires a password. Set the environment variable SWARMP2P_PASSWORD.")
    key = Key.generate()
    save_key(key, expand_user(home) / KEY_FILE, password)
    _print_address_and_peer_id(key, as_json)


@key_command.command("show")
@options.peer_home_option
@click.option("--address", "address_only", is_flag=True, help="Print only the Ethereum address.")
@options.json_output_option
def show(home: Path, address_only: bool, as_json: bool) -> None:
    """Print the key's Ethereum address and libp2p peer ID."""
    key = key_of(home)
    if address_only:
        echo(f"0x{key.address.hex()}")
    else:
        _print_address_and_peer_id(key, as_json)


@key_command.command("consent")
@options.manifest_argument
@click.argument("owner", type=options.ETHEREUM_ADDRESS_TYPE)
@options.peer_home_option
@click.option(
    "--out",
    type=options.OUTPUT_FILE_TYPE,
    help="Path of the signed file to write. The account OWNER needs this file to register this machine's key "
    "for training.  [default: node-ADDRESS.json]",
)
def consent(manifest: Path, owner: Address, home: Path, out: Path | None) -> None:
    """Let the account OWNER use this machine's key for training.

    The key becomes the account's node key: it signs training messages, so that the account's own key can stay on
    another machine. Run this command on the machine that trains, after `swarmp2p key new` if it has no key yet. The
    command writes this key's signed consent to a file, which the account's owner then registers with `swarmp2p key
    name`.
    """
    from swarmp2p.control.chain.idempotency import open_verified_contract_client
    from swarmp2p.control.terms.founder_agreement import Consent

    key = key_of(home)
    if key.address == owner:
        raise ConfigError(
            f"Invalid value for OWNER: 0x{owner.hex()} is the address of your own key in {home}.",
            "An account can already train with its own key, so this command is not needed. To train with a "
            "separate key, pass --home with that key's directory.",
        )

    async def sign() -> Consent:
        async with open_verified_contract_client(manifest, key) as (contract, agreed):
            return Consent.by(key, owner, agreed.chain_id, agreed.contract, await contract.domain())

    address, target = f"0x{key.address.hex()}", out or Path(f"node-0x{key.address.hex()}.json")
    _save_document(trio.run(sign), target, home, is_named=out is not None)
    echo(
        f"Wrote {target}, a signed statement that the key {address} may be used to train on behalf of the "
        f"account 0x{owner.hex()}. Send this file to the account's owner, who registers the key with `swarmp2p key name`."
    )


@key_command.command("name")
@make_transaction_command_decorator()
@click.argument("consent", type=options.INPUT_FILE_TYPE)
async def name(call: TransactionCommandContext, consent: Path) -> None:
    """Register a node key that signs on behalf of your account.

    Run this command with the owner key, before joining or at any later time. CONSENT is the file that `swarmp2p key
    consent` wrote on the node's machine. The node key then signs the member's training messages and authenticates its
    connections, and any previous node key is revoked. The membership, votes, stake and rewards stay with the owner. A
    key can be registered only once, so a revoked key cannot be reused.
    """
    from swarmp2p.control.admin.node_keys import name_key
    from swarmp2p.control.terms.founder_agreement import Consent

    loaded_consent = Consent.load(consent)
    key = f"0x{loaded_consent.key.hex()}"
    result = await name_key(call.manifest, call.account, loaded_consent, call.make_idempotent_command("key", key))
    lines = [
        f"{key} is now the node key of 0x{call.account.address.hex()}. Run the peer with the home directory "
        f"that holds this key."
    ]
    if result.former != call.account.address:
        lines.append(f"The previous node key 0x{result.former.hex()} has been revoked.")
    if not result.has_gas:
        lines.append(f"Send some ether to the node key {key}, which pays the gas for the peer's transactions.")
    call.print_outcome(f"register the node key {key}", *lines)


def _print_address_and_peer_id(key: Key, as_json: bool) -> None:
    address = f"0x{key.address.hex()}"
    body = {"address": address, "peer_id": key.peer_id}
    print_result(as_json, body, f"address  {address}", f"peer id  {key.peer_id}")


FOUNDER_ADDRESS_PLACEHOLDERS = ("ADDRESS OF THE SECOND FOUNDER", "ADDRESS OF THE THIRD FOUNDER")
"""The placeholders for the other founders' addresses in a draft template."""


@click.command("found")
@click.argument("draft", type=options.INPUT_FILE_TYPE)
@options.peer_home_option
@click.option("--initial-model", "genesis", type=options.INPUT_FILE_TYPE, help="Initial model, as a safetensors file.")
@options.make_rpc_url_option(help="RPC URL of a blockchain node, overriding the one in DRAFT. May be repeated.")
@click.option(
    "--out", type=options.OUTPUT_FILE_TYPE, help="Path of the swarm manifest to write.  [default: swarm.toml]"
)
@click.option(
    "--agreement",
    "agreements",
    multiple=True,
    type=options.INPUT_FILE_TYPE,
    help="Agreement file that another founder signed with `swarmp2p agree`. Repeat for each of the other founders.",
)
@click.option("--one-founder", is_flag=True, help="Suppress the warning that the swarm has only one founder.")
@click.option(
    "--template", is_flag=True, help="Write a commented configuration template to DRAFT instead of creating a swarm."
)
@options.max_gas_price_option
@options.json_output_option
def found_command(
    draft: Path,
    home: Path,
    genesis: Path | None,
    rpc: tuple[str, ...],
    out: Path | None,
    agreements: tuple[Path, ...],
    one_founder: bool,
    template: bool,
    max_gas_price: float | None,
    as_json: bool,
) -> None:
    """Create a swarm by deploying its smart contract.

    DRAFT is the swarm's draft configuration. The command writes the final configuration, the swarm manifest
    (swarm.toml), which every member needs.

    \b
    1. Write a template, and edit it:
         swarmp2p found draft.toml --template --home alice
    2. Have each of the other founders sign it with `swarmp2p agree`.
    3. Create the swarm:
         swarmp2p found draft.toml --initial-model model.safetensors --home alice \\
           --agreement agreement-0xBOB.json --agreement agreement-0xCAROL.json

    A single founder needs no agreements, but then controls the swarm alone, so all members must trust it.
    """
    from swarmp2p.control.admin.founding import Founded, found
    from swarmp2p.control.terms.founder_agreement import Agreement
    from swarmp2p.control.terms.manifest_file import render, template_text

    if template:
        require_safe_output_path(draft)
        if draft.exists():
            raise ConfigError(
                f"{draft} already exists, and was not overwritten.", "Choose another file name for the template."
            )
    with Home.open(home, create=template) as opened_home:
        if template:
            write_text(draft, template_text(opened_home.key.address, FOUNDER_ADDRESS_PLACEHOLDERS))
            echo(f"Wrote a configuration template to {draft}. Edit it before you create the swarm.")
            return
        target = out or draft.with_name("swarm.toml")
        if target.exists():
            raise ConfigError(
                f"{target} already exists, and may belong to a running swarm.", "Choose another path with --out."
            )
        require_safe_output_path(target)

        def write_manifest(founded: Founded) -> None:
            write_text(target, render(founded.manifest), "Choose another path with --out.")

        loaded_agreements = [Agreement.load(path) for path in agreements]
        founded = trio.run(found, draft, opened_home, genesis, rpc, loaded_agreements, write_manifest, max_gas_price)
    _print_new_swarm_summary(founded.manifest, target, as_json, one_founder)


def _print_new_swarm_summary(manifest: "Manifest", target: Path, as_json: bool, one_founder: bool) -> None:
    """Print a summary of a newly created swarm, with warnings about its configuration.

    Args:
        manifest: The manifest of the new swarm.
        target: The file to which the manifest was written.
        as_json: Whether to print JSON instead of text.
        one_founder: Whether a single founder is intended, which suppresses the warning about it.
    """
    from swarmp2p.control.terms import summary

    _warn_about_omitted_rpc_urls(manifest.rpc, target)
    warning_checks = (
        summary.describe_privacy_budget,
        *[summary.founder_takeover_warning] * (not one_founder or len(manifest.founders) > 1),
        summary.secure_aggregation_stall_warning,
        summary.sparse_update_aggregation_warning,
        summary.metric_direction_warning,
        summary.describe_stake_vs_cheating_gain,
        summary.unstake_delay_warning,
    )
    contract = f"0x{manifest.contract.hex()}"
    body = {
        "manifest": str(target),
        "chain_id": manifest.chain_id,
        "contract": contract,
        "genesis": str(manifest.genesis_cid),
        "cid": str(manifest.cid),
    }
    print_result(
        as_json,
        body,
        f"Created the swarm {manifest.name!r}: contract {contract} on chain {manifest.chain_id}.",
        f"Wrote the swarm manifest ({manifest.cid}) to {target}. Send that file to every member.",
        f"The swarm tolerates {summary.describe_tolerated_colluders(manifest)}. Training continues if up to "
        f"{manifest.may_die} of {manifest.initial_members} members fail permanently.",
        summary.describe_update_visibility(manifest),
        *filter(None, [check(manifest) for check in warning_checks]),
    )
    if manifest.initial_members > 1 and all(map(is_loopback_url, manifest.rpc)):
        echo(
            f"Other machines cannot reach the RPC URL {redact_url(manifest.rpc[0])}. In {target}, replace the "
            f"URL's host with this machine's network address.",
            err=True,
        )


def _warn_about_omitted_rpc_urls(urls: tuple[str, ...], target: Path) -> None:
    """Warn about each RPC URL that was left out of the manifest file `target` because it contains a secret."""
    from swarmp2p.control.terms.rpc_override import RPC_ENV_VAR

    for url in filter(url_contains_secret, urls):
        echo(
            f"The RPC URL for {redact_url(url)} contains a secret, so it was not saved in {target}. Each "
            f"member, including you, must set an RPC URL in that file or in the environment variable {RPC_ENV_VAR}.",
            err=True,
        )


@click.command("agree")
@click.argument("draft", type=options.INPUT_FILE_TYPE)
@options.peer_home_option
@options.account_options
@click.option("--initial-model", "genesis", type=options.INPUT_FILE_TYPE, help="Initial model, as a safetensors file.")
@click.option(
    "--out",
    type=options.OUTPUT_FILE_TYPE,
    help="Path of the signed agreement to write.  [default: agreement-ADDRESS.json]",
)
@click.option("--yes", is_flag=True, help="Sign without prompting for confirmation.")
def agree_command(draft: Path, home: Path, genesis: Path | None, out: Path | None, yes: bool) -> None:
    """Review and sign a new swarm's configuration as a founder.

    Each founder runs this command on their own machine, with the same draft configuration (DRAFT) and the same initial
    model. Check that all founders see the same content identifier (CID) in the output. The draft either states the
    terms of participation or refers to a document that does (purpose_file). Read them before you sign. The initial
    model and that document are then stored in your home directory.

    One founder collects the agreement files and deploys the contract with `swarmp2p found DRAFT --agreement FILE ...`.
    That founder does not need to run this command.
    """
    from swarmp2p.control.admin.founding import (
        complete_draft_manifest,
        require_current_recipes,
        require_printable_name,
        store_initial_model_and_terms_file,
    )
    from swarmp2p.control.chain.accounts import ByHand, SignerProgram
    from swarmp2p.control.terms.draft import load_draft
    from swarmp2p.control.terms.founder_agreement import (
        agree,
        build_founder_approval_from_signature,
        founder_agreement_text_to_sign,
    )
    from swarmp2p.control.terms.summary import log_draft_manifest_warnings, review

    manifest, account = load_draft(draft), resolve_account(home)
    address = f"0x{account.address.hex()}"
    if isinstance(account, ByHand):
        raise ConfigError(
            f"{address} cannot sign the swarm's configuration with --owner alone. The signature is verified "
            f"off-chain, so it must be made with a private key.",
            "Omit --owner to sign with the key in your home directory, or pass --signer.",
        )
    with Home.open(home, create=isinstance(account, SignerProgram)) as opened_home:
        if account.address not in manifest.founders:
            raise ConfigError(
                f"{address} is not among the founders of {manifest.name!r}.",
                "Add the address to the `founders` list in the [members] section of the draft configuration, or "
                "pass --home with a founder's home directory.",
            )
        model = genesis or draft.parent / (manifest.genesis_file or "")
        require_printable_name(manifest.name)
        require_current_recipes(manifest, model)
        agreed = complete_draft_manifest(manifest, model)
        for line in review(agreed):
            echo(line)
        log_draft_manifest_warnings(agreed)
        if manifest.purpose_file is not None:
            echo(
                f"The swarm's purpose and terms are stated in {manifest.purpose_file}. Read that document before you sign."
            )
        if not yes:
            _confirm_signing()
        target = out or Path(f"agreement-{address}.json")
        if isinstance(account, SignerProgram):
            signature = account.sign_text(founder_agreement_text_to_sign(agreed))
            agreement = build_founder_approval_from_signature(agreed, account.address, signature)
        else:
            agreement = agree(agreed, opened_home.key)
        _save_document(agreement, target, home, is_named=out is not None)
        store_initial_model_and_terms_file(opened_home, manifest, agreed.digest, model)
    echo(f"Wrote your signed agreement to {target}. Send it to the founder who deploys the contract.")


def _save_document(document: "Agreement | Consent | Invitation", path: Path, home: Path, *, is_named: bool) -> None:
    if not is_named and is_foreign_file(path, expand_user(home)):
        raise foreign_file_error(path)
    document.save(path)
    record_written_file(expand_user(path), expand_user(home))


def _confirm_signing() -> None:
    """Ask the user to confirm the signature, and raise `ConfigError` unless the answer is yes."""
    try:
        click.confirm("Sign this swarm configuration?", abort=True)
    except click.Abort:
        raise ConfigError(
            "The swarm configuration was not signed.",
            "Answer y at the prompt, or pass --yes in a non-interactive session.",
        ) from None


EXIT_DOCUMENT_HASH_MISMATCH = 3
"""The exit code of `swarmp2p terms` when the given document is not the one that the founders agreed on."""


@click.command("terms")
@options.pass_loaded_manifest
@click.option(
    "--file",
    "document",
    type=options.INPUT_FILE_TYPE,
    help="Verify that this file is the terms document that the founders signed.",
)
@options.read_only_command_home_option
@click.option(
    "--invitation",
    type=options.INPUT_FILE_TYPE,
    help="Your invitation file. If you have not joined yet, the invitation lets you access the blockchain "
    "through a member's peer or a relay server.",
)
@click.pass_context
def terms_command(ctx: click.Context, manifest: "Manifest", document: Path | None, invitation: Path | None) -> None:
    """Show and verify the terms that a swarm's founders signed.

    Run this command before you join. It makes the same checks as `swarmp2p join`, but sends no transaction. It verifies
    that all founders signed exactly these terms, and that the swarm and treasury contracts were deployed with the code
    of a swarmp2p release and the settings in the manifest. No key is needed, unless you access the blockchain through a
    member.

    If the swarm's purpose is the content identifier (CID) of a document, ask a founder for that document and pass it
    with --file. The exit code is 3 if it is not the document that the founders signed.
    """
    from swarmp2p.control.admin.founding import (
        LINE_ENDING_MISMATCH_HINT,
        matches_ignoring_line_endings,
        terms_of_participation_cid,
    )
    from swarmp2p.control.chain.contract import SwarmContract
    from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
    from swarmp2p.control.chain.rpc import RpcClient
    from swarmp2p.control.terms.invitation import Invitation
    from swarmp2p.control.terms.summary import review

    loaded_invitation = None if invitation is None else Invitation.load(invitation)
    for line in review(manifest):
        echo(line)
    founder_count = len(manifest.founders)
    echo(
        "The swarm's only founder has signed these terms."
        if founder_count == 1
        else f"All {founder_count} founders have signed these terms."
    )

    async def check() -> None:
        async with RpcClient.of(manifest, invitation=loaded_invitation) as rpc:
            await verify_deployed_swarm_contracts(
                rpc, manifest, SwarmContract(rpc, manifest.contract, Key.generate().secret)
            )

    trio.run(check)
    echo(f"The contract 0x{manifest.contract.hex()} on chain {manifest.chain_id} matches the swarm manifest.")
    if document is None:
        return
    if manifest.purpose_cid is None:
        raise ConfigError(
            "The file passed with --file cannot be verified, because this swarm has no terms document to compare it with.",
            "Omit --file, and read the swarm's purpose in the output above.",
        )
    document_cid = terms_of_participation_cid(document)
    if document_cid.raw_digest != manifest.purpose_cid.raw_digest:
        echo(f"{document} does NOT match the terms document that the founders signed. Its CID is {document_cid}.")
        if matches_ignoring_line_endings(document, manifest.purpose):
            echo(LINE_ENDING_MISMATCH_HINT)
        ctx.exit(EXIT_DOCUMENT_HASH_MISMATCH)
    echo(f"{document} matches the terms document that the founders signed.")


MAX_INVITATION_DAYS = 10_000_000
"""The longest validity of an invitation in days. The contract cannot represent a later expiry."""


@click.command("invite")
@options.manifest_argument
@click.argument("address", type=options.ETHEREUM_ADDRESS_TYPE, required=False)
@options.peer_home_option
@options.account_options
@options.external_signature_option
@click.option(
    "--max-weight",
    type=options.IntegerRange(0, 2**32 - 1),
    help="Maximum aggregation weight (number of samples) that the invitee may declare. Use 0 to invite an "
    "observer, which does not train.",
)
@click.option(
    "--days",
    type=options.NumberRange(0.0, MAX_INVITATION_DAYS, min_open=True),
    default=365.0,
    help="Number of days until the invitee's membership expires.",
)
@click.option(
    "--ticket",
    metavar="NAME",
    help="Print an invitation ticket (a line of text that lets the partner NAME join) instead of writing an "
    "invitation file. Requires a project folder.",
)
@click.option(
    "--consortium",
    is_flag=True,
    help="Invite the partner named by --ticket to the consortium (a group of sites that run studies together) "
    "instead of this swarm. If the partner is already in the consortium, its new key replaces the old one.",
)
@click.option("--name", help="Display name for the invitee, which is saved on this machine.")
@click.option(
    "--sign",
    type=options.INPUT_FILE_TYPE,
    help="Add your signature to this existing invitation file instead of creating a new one.",
)
@click.option(
    "--wait",
    type=options.NumberRange(0.0),
    help="Wait up to this many seconds for enough signatures. Your peer must be running to collect them.",
)
@click.option(
    "--out",
    type=options.OUTPUT_FILE_TYPE,
    help="Path of the invitation file to write.  [default: invitation-ADDRESS.json, or the --sign file]",
)
def invite_command(
    manifest: Path,
    address: Address | None,
    home: Path,
    signature: bytes | None,
    max_weight: int | None,
    days: float,
    ticket: str | None,
    consortium: bool,
    name: str | None,
    **file_options: Any,
) -> None:
    """Invite a new member to the swarm.

    Founders and members can invite. With --ticket, you do not need the partner's account address. The command prints a
    `swarmp2p accept` command, which the partner runs to connect to your running node. The partner's invitation is then
    proposed to the members that must sign it.

    With ADDRESS, the command writes an invitation file for you to send to the invitee. The file states the swarm's
    purpose, the expiry time and the maximum aggregation weight. If the swarm requires signatures from several founders,
    each adds theirs with --sign. Signatures from more than half of the members are also sufficient.

    If your peer is running, it forwards the invitation to the founders and members. They sign it with `swarmp2p vote
    sign`. A founder's peer signs automatically if `sign_invitations` is enabled in the [local] section of its
    swarm.toml. Use --wait to collect these signatures in the file.
    """
    from swarmp2p.common.member_names import names_file, with_names
    from swarmp2p.control.terms.manifest_file import load_manifest

    if consortium:  # A consortium need not have a first swarm, and `load_manifest` refuses one without.
        from swarmp2p.cli.roster import invite_to_consortium

        context = click.get_current_context()
        others = ("address", "home", "signature", "max_weight", "days", "name", *file_options)
        if ticket is None or any(context.get_parameter_source(key) is ParameterSource.COMMANDLINE for key in others):
            raise click.UsageError("--consortium requires --ticket NAME, and cannot be used with other options.")
        invite_to_consortium(manifest.parent, ticket)
        return
    terms = load_manifest(manifest)
    if ticket is not None:
        from swarmp2p.cli.consortium import issue_join_ticket

        if address is not None or any(file_options.values()):
            raise click.UsageError("--ticket cannot be used with ADDRESS, --sign, --wait or --out.")
        issue_join_ticket(terms, home, ticket, days, max_weight)
        return
    if name is not None and address is not None:
        with_names(names_file(manifest), {f"0x{address.hex()}": name})
    _write_invitation(terms, address, home, signature, max_weight, days, **file_options)


def _write_invitation(
    manifest: "Manifest", address: Address | None, home: Path, signature: bytes | None, max_weight: int | None, days: float,
    *, sign: Path | None, wait: float | None, out: Path | None,
) -> None:  # fmt: skip
    """Create or co-sign an invitation for `address` to join the swarm, save it to a file, and optionally wait for the
    other required signatures.
    """
    from swarmp2p.control.admin.founding import invitation_to, wait_for_invitation_signatures
    from swarmp2p.control.chain.accounts import ByHand
    from swarmp2p.control.terms.document_store import BallotAndInvitationStore, ballot_or_invitation_id
    from swarmp2p.control.terms.invitation import Invitation

    account = resolve_account(home)
    if sign is None and (address is None or max_weight is None):
        raise click.UsageError("A new invitation requires an ADDRESS and --max-weight.")

    async def sign_invitation() -> Invitation:
        if sign is not None:
            existing = Invitation.load(sign)
            updated = await sign_document(existing, account, manifest, signature)
            if updated == existing and wait is None and not isinstance(account, ByHand):
                signer_address = f"0x{account.address.hex()}"
                raise ConfigError(
                    f"{signer_address} has already signed this invitation.", "Ask another founder or member to sign it."
                )
            return updated
        assert address is not None
        assert max_weight is not None
        unsigned = await invitation_to(manifest, account.address, address, max_weight=max_weight, days=days)
        return await sign_document(unsigned, account, manifest)

    invitation = trio.run(sign_invitation)
    target = out or sign or Path(f"invitation-0x{invitation.invite.invitee.hex()}.json")
    _save_document(invitation, target, home, is_named=bool(out or sign))
    # A peer that runs with this home forwards the invitation to the members for their signatures.
    store = BallotAndInvitationStore(expand_user(home) / INVITATIONS_AND_BALLOTS_FOLDER)
    try:
        store.add(invitation)
    except ConfigError as error:
        echo(f"Your peer will not forward this invitation to other members: {error}", err=True)
    if wait is not None:
        invitation = trio.run(wait_for_invitation_signatures, manifest, invitation, store, wait)
        _save_document(invitation, target, home, is_named=True)
    signature_summary = (
        f"signed {len(invitation.signatures)} time(s), {manifest.k_invite} founder signature(s) required"
    )
    echo(f"{target}, {ballot_or_invitation_id(invitation)}: {signature_summary}.", err=isinstance(account, ByHand))
    if len(invitation.signatures) >= manifest.k_invite:
        echo(
            f"Send this invitation file and swarm.toml to 0x{invitation.invite.invitee.hex()}, who needs both to join."
        )


def _parse_peer_address(text: str) -> str:
    """Check that `text` is a multiaddr with a TCP port, and return it.

    The contract would accept any text, even an address that other peers cannot use.
    """
    from multiaddr import Multiaddr
    from multiaddr.exceptions import Error as MultiaddrError

    try:
        Multiaddr(text).value_for_protocol("tcp")
    except (MultiaddrError, ValueError):
        raise ValueError(
            f"{text!r} is not a valid peer address. Use a multiaddr with a TCP port, such as /ip4/192.0.2.7/tcp/4001."
        ) from None
    return text


@click.command("join")
@make_transaction_command_decorator()
@click.option(
    "--invitation",
    type=options.INPUT_FILE_TYPE,
    required=True,
    help="Invitation file that was issued for your account.",
)
@click.option(
    "--address",
    "addresses",
    type=options.ParserBackedClickType("multiaddr", _parse_peer_address),
    multiple=True,
    help="Multiaddr at which other members can reach this peer, such as /ip4/192.0.2.7/tcp/4001. May be repeated.",
)
@click.option(
    "--initial-model",
    "genesis",
    type=options.INPUT_FILE_TYPE,
    help="Verify that this file is the swarm's initial model.",
)
async def join_command(
    call: TransactionCommandContext, invitation: Path, addresses: tuple[str, ...], genesis: Path | None
) -> None:
    """Join a swarm with an invitation file.

    The command enrolls the key in your home directory, or the --owner account. From then on, rounds wait for this
    member. To renew a membership, run the command with a new invitation. The command is safe to run while your peer is
    running.

    Review the swarm first with `swarmp2p terms`. Everything is verified against the manifest before a transaction is
    sent. On a test blockchain, the account gets ether for gas from the faucet. `swarmp2p run --invitation` also joins
    the swarm, but does not use the faucet.
    """
    from swarmp2p.control.admin.founding import join
    from swarmp2p.control.chain.failover import retry_while_overloaded
    from swarmp2p.control.terms.document_store import ballot_or_invitation_id
    from swarmp2p.control.terms.invitation import Invitation
    from swarmp2p.control.terms.summary import founder_takeover_warning

    manifest, loaded_invitation = call.manifest, Invitation.load(invitation)
    command = call.make_idempotent_command("enrol", ballot_or_invitation_id(loaded_invitation))
    index = await retry_while_overloaded(
        lambda: join(manifest, call.account, loaded_invitation, addresses, genesis, command)
    )
    call.print_outcome(
        "join",
        *filter(None, [founder_takeover_warning(manifest)]),
        f"The purpose of {manifest.name!r}: {manifest.purpose}",
        f"0x{call.account.address.hex()} is now member {index} of {manifest.name!r}.",
    )


@click.command("leave")
@make_transaction_command_decorator()
async def leave_command(call: TransactionCommandContext) -> None:
    """Leave a swarm.

    The command ends the membership of the key in your home directory, or of the --owner account. An update that you
    have already submitted stays in its round, and you can still claim your rewards and withdraw your stake (`swarmp2p
    withdraw`). If your peer is running, it exits. To rejoin, you need a new invitation, so this command requires an
    explicit MANIFEST.

    If you run a validator, keep it running during the command, which hands over its seat.
    """
    from swarmp2p.control.chain.idempotency import open_verified_contract_client
    from swarmp2p.control.validator.departure import keep_node_running, require_replaceable
    from swarmp2p.project.fits.progress import describe_membership_change

    home = call.home.expanduser()
    command = call.make_idempotent_command("leave")
    with keep_node_running(home) as runs_validator:
        async with open_verified_contract_client(call.manifest, call.account, command) as (contract, manifest):
            if runs_validator and (view := await contract.state()).phase is not Phase.STOPPED and len(view.members) > 1:
                await require_replaceable(home)
            folder = click.get_current_context().params["manifest"].parent
            if warning := describe_membership_change(folder, home, manifest, is_leaving=True):
                echo(warning, err=True)
            await contract.leave()
            call.print_outcome("leave", f"0x{call.account.address.hex()} has left {manifest.name!r}.")
        if runs_validator:
            from swarmp2p.cli.run_validator import hand_over_after_leaving

            await hand_over_after_leaving(home, manifest.contract, echo)


_REFUND_HINT = "Recover remaining funds with `swarmp2p refund` and stakes with `swarmp2p withdraw`."


@click.command("end")
@make_transaction_command_decorator(owner=False)
async def end_command(call: TransactionCommandContext) -> None:
    """Stop an abandoned swarm and release its funds.

    Anyone can do this, with any key, once no round has been aggregated for the period abandon_after in the manifest (30
    days by default). Before then, the command reports the earliest possible time. Peers that are still running do this
    automatically. To stop an active swarm, its members vote with `swarmp2p vote stop`.
    """
    from swarmp2p.control.chain.idempotency import open_verified_contract_client

    async with open_verified_contract_client(call.manifest, call.account, call.make_idempotent_command("stop")) as (
        contract,
        manifest,
    ):
        view = await contract.state()
        if view.phase is Phase.STOPPED:
            echo(
                f"The swarm {manifest.name!r} has already stopped (reason: {view.stop_reason.name.lower()}). {_REFUND_HINT}"
            )
            return
        earliest_end = view.quiet_since + manifest.abandon_after
        if contract.now() < earliest_end:
            raise TransactionFailed(
                f"Cannot stop the swarm {manifest.name!r}, because it does not count as abandoned yet. It last "
                f"made progress at {format_utc(view.quiet_since)}, and will count as abandoned if no round is "
                f"aggregated by {format_utc(earliest_end)}.",
                "To stop it now, its members can vote with `swarmp2p vote stop`.",
                error="NotAbandoned",
            )
        await contract.stop_abandoned()
        echo(f"Stopped the abandoned swarm {manifest.name!r}. {_REFUND_HINT}")
