"""Founding a swarm, inviting members and joining. The command-line interface calls these functions."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from unicodedata import normalize

import trio
from multiformats import CID

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key, parse_address
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.audit.invitation_chain import require_all_members_invited
from swarmp2p.control.chain.accounts import Account, ByHand
from swarmp2p.control.chain.contract import SwarmContract, deploy_swarm_contract
from swarmp2p.control.chain.enrollment import (
    enroll_as_swarm_member,
    top_up_stake,
    treasury_constructor_settings,
    verify_deployed_swarm_contracts,
)
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.fees import gwei_to_wei
from swarmp2p.control.chain.idempotency import (
    IdempotentCommandInvocation,
    idempotent_command,
    open_verified_contract_client,
)
from swarmp2p.control.chain.interface import TransactionJournal
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import TreasuryContractClient, deploy_treasury
from swarmp2p.control.terms.document_store import BallotAndInvitationStore, ballot_or_invitation_id
from swarmp2p.control.terms.draft import load_draft
from swarmp2p.control.terms.founder_agreement import (
    Agreement,
    agree,
    manifest_with_founder_signatures,
    require_all_founders_signed,
)
from swarmp2p.control.terms.invitation import (
    DEFAULT_INVITATION_VALID_DAYS,
    Invitation,
    new_invitation,
    require_enough_inviter_signatures,
)
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, compute_data_dictionary_bundle_cid
from swarmp2p.control.terms.summary import log_draft_manifest_warnings
from swarmp2p.control.terms.timeouts import derive_timeouts
from swarmp2p.core.errors import (
    AgreementMissing,
    ConfigError,
    InvitationRefused,
    MalformedModel,
    NotAMember,
    SchemaMismatch,
    SwarmWaiting,
)
from swarmp2p.core.types import NO_ADDRESS, Address, Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.content.unixfs import cid, hash_bytes, hash_file
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.codec_choice import rule_for_model
from swarmp2p.ml.merge.genesis import initial_model_file, validated_initial_model_schema
from swarmp2p.ml.merge.method_tensors import EARLIER_AUTO_PROBLEM, has_earlier_auto
from swarmp2p.ml.merge.registry import require_current_rule, require_rule_suits_update_codec, rule_from_draft
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.ml.tabular.data_dictionary import read_data_dictionary

INVITATION_SIGNATURE_POLL_SECONDS = 0.2
"""Seconds between checks for signatures that a running peer has received."""


@dataclass(frozen=True, slots=True)
class Founded:
    """The result of founding a swarm, that is, of deploying the contracts of a new training group.

    Attributes:
        manifest: The manifest of the new swarm, including its contract address.
        funded: Whether the founder's account was topped up from the chain's faucet.
    """

    manifest: Manifest
    funded: bool


async def found(
    draft: str | Path,
    home: Home,
    genesis: str | Path | None = None,
    rpc_urls: tuple[str, ...] = (),
    agreements: Sequence[Agreement] = (),
    write: Callable[[Founded], None] | None = None,
    max_gas_price: float | None = None,
) -> Founded:
    """Create a swarm from a draft of its configuration (the manifest): deploy its contracts, and store the initial
    model in the founder's home directory, from which other members fetch it.

    Args:
        draft: The path of the draft `swarm.toml`.
        home: The founder's home directory, whose key signs the deployment.
        genesis: The path of the initial model. Overrides the draft's setting.
        rpc_urls: The URLs of the chain's nodes. Overrides the draft's setting.
        agreements: The other founders' signatures of the manifest.
        write: A callback that saves the result. If it fails, calling `found` again deploys nothing twice.
        max_gas_price: The highest acceptable gas price in gwei. Overrides the draft's setting.

    Returns:
        The new swarm's manifest, and whether the faucet funded the founder.

    Raises:
        ConfigError: If the draft is invalid, or the home's key is not a founder's.
        AgreementMissing: If a required founder's agreement is missing.
        SchemaMismatch: If the model cannot be used as the first model.
        ChainUnreachable: If no node responds.
        TransactionFailed: If a deployment fails.

    Example:
        ```python
        founded = await found(Path("draft.toml"), home, genesis=Path("first.safetensors"))
        print(founded.manifest.contract.hex())
        ```
    """
    require_trio("found", "SwarmPeer.create")
    draft = expand_user(draft)
    genesis = None if genesis is None else expand_user(genesis)
    manifest = load_draft(draft)
    if rpc_urls:
        manifest = replace(manifest, rpc=rpc_urls)
    model = genesis or draft.parent / (manifest.genesis_file or "")
    await trio.to_thread.run_sync(require_current_recipes, manifest, model)
    return await deploy_swarm(manifest, home, model, agreements, write=write, max_gas_price=max_gas_price)


def require_current_recipes(draft: Manifest, model: Path) -> None:
    """Raise `ConfigError` if a new swarm would have a superseded merge rule, codec or training method."""
    require_current_rule(draft.rule)
    with suppress(SchemaMismatch, MalformedModel, OSError):  # `complete_draft_manifest` explains an unusable file.
        if has_earlier_auto(read_schema(model)):
            raise ConfigError(
                EARLIER_AUTO_PROBLEM,
                'Load it into your model, and write that with `save_initial_model(..., method="auto")`.',
            )


def complete_draft_manifest(manifest: Manifest, model: Path) -> Manifest:
    """Validate a draft of a swarm's configuration (the manifest), and add the hashes of its initial model and of the
    document with its terms of participation. The result is the manifest that the founders sign.

    This function blocks while it hashes the files.

    Raises:
        ConfigError: If the aggregation rule or one of its parameters is invalid, the rule does not allow a setting of
            the draft, or the terms document cannot be read.
        SchemaMismatch: If the model cannot be used as the first model.
    """
    stated_rule = manifest.rule
    manifest = normalize_draft_manifest(manifest)
    with initial_model_file(rule_from_draft(stated_rule), model) as genesis:
        rule = rule_for_model(stated_rule, read_schema(genesis))
        schema = validated_initial_model_schema(genesis, rule, manifest.max_abs)
        hashed = hash_file(genesis)
    update = rule.update_schema(schema)
    manifest = replace(manifest, rule=rule.id)
    if manifest.version >= 5:
        manifest = replace(manifest, best_model_rule="combined" if rule.OF_THE_MEAN else "strict")
    return derive_timeouts(manifest.with_genesis(hashed.digest, hashed.size, schema.digest, update.size, update.digest))


def require_printable_name(name: str) -> None:
    """Raise `ConfigError` for a new swarm's name that could forge or reorder the lines in which it is shown."""
    if "\t" in name or escape_to_single_line(name) != name:
        raise ConfigError(f"{name!r} is not a valid `name` for a swarm.", "Use printable characters on one line.")


def normalize_draft_manifest(manifest: Manifest) -> Manifest:
    """Do the part of `complete_draft_manifest` that needs no initial model. This blocks."""
    rule = rule_from_draft(manifest.rule)
    require_rule_suits_update_codec(rule)
    if manifest.min_updates < rule.min_updates:
        raise ConfigError(
            f"The aggregation rule {rule.id} needs at least {rule.min_updates} updates per round for its "
            f"guarantees, but the setting `min_updates` in the [rounds] section is {manifest.min_updates}.",
            f"Set `min_updates` to {rule.min_updates} or more, or change the setting `rule` in the [merge] section.",
        )
    # Normalize Unicode, because systems encode the same characters in two ways that look identical.
    manifest = replace(manifest, name=normalize("NFC", manifest.name), purpose=normalize("NFC", manifest.purpose))
    if manifest.purpose_file is not None:
        manifest = replace(
            manifest, purpose_file=None, purpose=str(terms_of_participation_cid(Path(manifest.purpose_file)))
        )
    if manifest.data_file is not None:
        data = Path(manifest.data_file)
        read_data_dictionary(data)  # This validates the data dictionary.
        manifest = replace(manifest, data_file=None, program=compute_data_dictionary_bundle_cid(data.read_bytes()))
    if manifest.program_folder is not None:
        manifest = replace(
            manifest, program_folder=None, program=TrainingScriptBundle.read(Path(manifest.program_folder)).cid
        )
    return replace(
        manifest,
        rule=rule.id,
        apply=parse_model_adoption_rule(manifest.apply, complete=False).id,
        k_max=min(manifest.k_max, rule.max_leaders),
    )


LINE_ENDING_MISMATCH_HINT = (
    "The copies differ only in their line endings, which email and Git can change. Use an exact copy of the "
    "other members' file."
)


def matches_ignoring_line_endings(document: Path, expected_cid: str) -> bool:
    """Return whether a document would have the expected CID with either LF or CRLF line endings."""
    lf_bytes = document.read_bytes().replace(b"\r\n", b"\n")
    variants = lf_bytes, lf_bytes.replace(b"\n", b"\r\n")
    return expected_cid in [str(cid(hash_bytes(variant).digest, len(variant))) for variant in variants]


def terms_of_participation_cid(document: Path) -> CID:
    """Return the content identifier (CID) of the document with a swarm's terms of participation, or raise `ConfigError`
    if the file cannot be read.
    """
    try:
        hashed = hash_file(document)
    except OSError as error:
        raise ConfigError(
            f"Could not read the terms of participation from {document}: {error.strerror}.",
            "Put the agreed document at that path.",
        ) from None
    return cid(hashed.digest, hashed.size)


async def deploy_swarm(
    manifest: Manifest,
    home: Home,
    model: str | Path,
    agreements: Sequence[Agreement] = (),
    content: ContentStore | None = None,
    *,
    write: Callable[[Founded], None] | None = None,
    max_gas_price: float | None = None,
) -> Founded:
    """Deploy a new swarm's contracts, given its draft configuration (the manifest) and its initial model. `found` does
    the same from a draft file.

    If the call is interrupted, the next call with the same draft and home resumes from what was already deployed.

    Args:
        manifest: The draft manifest.
        home: The founder's home directory, whose key signs the deployment.
        model: The path of the first model.
        agreements: The other founders' signatures of the manifest.
        content: The store in which the founder's peer will look for the model. Defaults to the embedded store in
            `home`.
        write: A callback that saves the result. If it fails, the next call retries it without deploying anything again.
        max_gas_price: The highest acceptable gas price in gwei. Defaults to the draft's setting under `[local]`.

    Returns:
        The new swarm's manifest, and whether the faucet funded the founder.

    Raises:
        ConfigError: If the draft is invalid, or the home's key is not a founder's.
        AgreementMissing: If a required founder's agreement is missing.
        SchemaMismatch: If the model cannot be used as the first model.
        ChainUnreachable: If no node responds.
        TransactionFailed: If a deployment fails.
    """
    require_trio("deploy_swarm", "SwarmPeer.create")
    model = expand_user(model)
    if home.key.address not in manifest.founders:
        raise ConfigError(
            f"The account 0x{home.key.address.hex()} is not a founder of the swarm {manifest.name!r}.",
            "Add the address to `founders` in the [members] section of the draft configuration, or use a founder's "
            "home directory.",
        )
    draft = manifest
    manifest = await trio.to_thread.run_sync(complete_draft_manifest, draft, model)
    await trio.to_thread.run_sync(_require_same_line_endings, draft.purpose_file, manifest, agreements)
    log_draft_manifest_warnings(manifest)
    manifest = manifest_with_founder_signatures(manifest, [agree(manifest, home.key), *agreements])
    require_all_founders_signed(manifest, manifest.name)
    async with RpcClient(manifest.rpc, round_trip=manifest.settings.round_trip) as rpc:
        rpc.max_gas_price = gwei_to_wei(manifest.settings.max_gas_price if max_gas_price is None else max_gas_price)
        chain_id = int(await rpc.call("eth_chainId"), 16)
        funded = await fund(rpc, home.key.address)
        command = IdempotentCommandInvocation(home.path, f"found {manifest.digest.hex()}", steps=("deploy", "bind"))
        async with idempotent_command(rpc, home.key, command) as journal:
            manifest = await _deploy_treasury_if_needed(rpc, manifest, home.key, journal)
            swarm = await deploy_swarm_contract(
                rpc, home.key.secret, manifest.config(), journal, marks_salt=manifest.best_model_rule is None
            )
            if manifest.rewards is not None:
                await TreasuryContractClient(rpc, manifest.rewards.treasury, home.key.secret, journal).bind(
                    swarm.address
                )
            await trio.to_thread.run_sync(home.journal.record_contract, manifest.digest, swarm.address)
            await trio.to_thread.run_sync(
                store_initial_model_and_terms_file, home, draft, manifest.digest, model, content
            )
            founded = Founded(manifest.with_contract(chain_id, swarm.address, swarm.transaction), funded)
            if write is not None:
                write(founded)
    return founded


def _require_same_line_endings(document: str | None, manifest: Manifest, agreements: Sequence[Agreement]) -> None:
    """Raise `AgreementMissing` if another founder has signed the purpose `document` with other line endings."""
    other_purposes = {str(item.terms.get("purpose", manifest.purpose)) for item in agreements} - {manifest.purpose}
    if document is not None and any(matches_ignoring_line_endings(Path(document), item) for item in other_purposes):
        raise AgreementMissing(
            f"Another founder signed a different copy of the terms of participation ({document}).",
            LINE_ENDING_MISMATCH_HINT,
        )


async def _deploy_treasury_if_needed(
    rpc: RpcClient, manifest: Manifest, key: Key, journal: TransactionJournal | None
) -> Manifest:
    rewards = manifest.rewards
    if rewards is None:
        return manifest
    terms = treasury_constructor_settings(rewards, NO_ADDRESS)
    deployed = await deploy_treasury(rpc, key.secret, terms, rewards.policy, journal, version=manifest.contracts)
    policy_transaction = b"" if deployed.policy is None else deployed.policy.transaction
    return manifest.with_treasury(deployed.treasury.address, deployed.treasury.transaction, policy_transaction)


def store_initial_model_and_terms_file(
    home: Home, draft: Manifest, manifest_digest: Digest, model: Path, content: ContentStore | None = None
) -> None:
    """Store a new swarm's initial model and the document with its terms of participation, so that other members can
    fetch them.

    `draft` is the swarm's draft configuration, and `manifest_digest` identifies its completed form. The files go into
    `content`, or by default into the file store in the founder's home directory.
    """
    if content is None:
        store = EmbeddedStore(home.content)
        try:
            store_initial_model_and_terms_file(home, draft, manifest_digest, model, store)
        finally:
            store.close()
        return
    with initial_model_file(rule_from_draft(draft.rule), model) as genesis:
        files = [content.put(genesis).digest]
    if draft.purpose_file is not None:
        files.append(content.put(Path(draft.purpose_file)).digest)
    home.journal.set_retained_files(files, manifest_digest)


async def invitation_to(
    manifest: Manifest,
    inviter: Address,
    invitee: Address | str,
    *,
    max_weight: int,
    days: float,
    deadline_days: float = DEFAULT_INVITATION_VALID_DAYS,
) -> Invitation:
    """Create an unsigned invitation that lets one account join the swarm once founders or members have signed it.

    Args:
        manifest: The swarm's manifest.
        inviter: The founder or member that will sign the invitation.
        invitee: The address to invite, as bytes or hex text.
        max_weight: The largest aggregation weight (usually a sample count) that the invitee may declare for a model
            update.
        days: The number of days from now for which the membership is valid.
        deadline_days: The number of days for which the invitation can be used.

    Returns:
        The invitation, without signatures.

    Raises:
        ConfigError: If `inviter` is neither a founder nor a member.
    """
    address = parse_address(invitee)
    async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
        view, member, now = await contract.state(), await contract.member(address), contract.now()
    if inviter not in manifest.founders and view.owned_by(inviter) is None:
        raise ConfigError(
            f"The account 0x{inviter.hex()} cannot invite anyone, because it is neither a founder nor a member "
            f"of this swarm.",
            "Use the home directory of a founder or a member.",
        )
    return new_invitation(manifest, member, max_weight=max_weight, days=days, now=now, deadline_days=deadline_days)


async def invite(
    manifest: Manifest,
    key: Key,
    invitee: Address | str,
    *,
    max_weight: int,
    days: float,
    deadline_days: float = DEFAULT_INVITATION_VALID_DAYS,
) -> Invitation:
    """Create an invitation to a swarm, and sign it as a founder or member.

    Args:
        manifest: The swarm's manifest.
        key: The inviter's key.
        invitee: The address to invite, as bytes or hex text.
        max_weight: The largest aggregation weight (usually a sample count) that the invitee may declare for a model
            update.
        days: The number of days from now for which the membership is valid.
        deadline_days: The number of days for which the invitation can be used.

    Returns:
        The invitation with one signature. Use `sign_too` if the swarm requires more.

    Raises:
        ConfigError: If `key` belongs to neither a founder nor a member.

    Example:
        ```python
        invitation = await invite(manifest, founder_key, partner_key.address, max_weight=10_000, days=365)
        await join(manifest, partner_key, invitation)
        ```
    """
    require_trio("invite", "SwarmPeer.invite")
    unsigned = await invitation_to(
        manifest, key.address, invitee, max_weight=max_weight, days=days, deadline_days=deadline_days
    )
    return await sign_too(manifest, key, unsigned)


async def sign_too(manifest: Manifest, key: Key, invitation: Invitation) -> Invitation:
    """Add another founder's or member's signature to an invitation to join the swarm.

    Args:
        manifest: The swarm's manifest.
        key: The key to sign with.
        invitation: The invitation to sign.

    Returns:
        The invitation with the added signature.

    Raises:
        ConfigError: If `key` has already signed the invitation.
    """
    async with open_verified_contract_client(manifest, key) as (contract, _):
        domain = await contract.domain()
    if key.address in invitation.signers(domain):
        raise ConfigError(
            f"The account 0x{key.address.hex()} has already signed this invitation.",
            "Ask another founder or member to sign it.",
        )
    return invitation.signed(key, domain)


async def wait_for_invitation_signatures(
    manifest: Manifest, invitation: Invitation, store: BallotAndInvitationStore, timeout: float
) -> Invitation:
    """Wait until enough founders or members have signed an invitation, and return it with their signatures.

    Args:
        manifest: The swarm's manifest.
        invitation: The invitation to wait for.
        store: The directory of pending signed documents, to which a running peer adds the signatures that it receives.
        timeout: The maximum time to wait, in seconds.

    Raises:
        SwarmWaiting: If there are not enough signatures after the timeout.
    """
    id_, deadline = ballot_or_invitation_id(invitation), trio.current_time() + timeout
    async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
        config, domain = await contract.config(), await contract.domain()
        while True:
            stored = (await trio.to_thread.run_sync(store.documents)).get(id_, invitation)
            invitation = invitation.with_signatures(stored.signatures)
            try:
                require_enough_inviter_signatures(invitation, domain, config, await contract.state(), contract.now())
            except InvitationRefused as refusal:
                if trio.current_time() >= deadline:
                    raise SwarmWaiting(
                        f"Timed out after {timeout:g} s while waiting for signatures. {refusal.args[0]}",
                        f"Keep a peer running with this home directory, and ask the other members to sign {id_} "
                        f"with `swarmp2p vote sign`. Then run `swarmp2p invite` with --sign and --wait to "
                        f"collect their signatures.",
                    ) from None
            else:
                return invitation
            await trio.sleep(INVITATION_SIGNATURE_POLL_SECONDS)


async def join(
    manifest: Manifest,
    key: Account,
    invitation: Invitation,
    addresses: tuple[str, ...] = (),
    genesis: str | Path | None = None,
    command: IdempotentCommandInvocation | None = None,
) -> int:
    """Enroll in a swarm with an invitation, or renew a membership.

    Everything is verified before a transaction is sent. No home directory is locked, so a peer may be running with the
    same key.

    Args:
        manifest: The swarm's manifest.
        key: The invited account (the owner), which may have registered a separate key for its node (a node key).
        invitation: The signed invitation.
        addresses: The member's multiaddrs. If empty, the recorded ones are kept.
        genesis: The path of the first model, if available. Its contents and schema are then verified too.
        command: Identifies this invocation, so that retrying it after an interruption sends nothing twice.

    Returns:
        The member's index, or -1 for an account whose transactions are sent manually.

    Raises:
        InvitationRefused: If the invitation is not valid for this account.
        NotAMember: If `key` is another owner's node key, or the chain does not show the enrollment afterward.
        WrongChain: If the deployed swarm does not match the manifest, or shows uninvited members.
        SchemaMismatch: If `genesis` is not the swarm's first model.
        ConfigError: If the owner's key is held externally and no node key is registered.
        ChainUnreachable: If no node responds.
        TransactionFailed: If a transaction is rejected.
        DoneEarlier: If an interrupted run of `command` has already enrolled the account.
    """
    require_trio("join", "SwarmPeer.open")
    genesis = None if genesis is None else expand_user(genesis)
    if genesis is not None:
        await trio.to_thread.run_sync(check_genesis_model_file, manifest, genesis)
    local_key = key if isinstance(key, Key) else None
    async with RpcClient.of(manifest, key=local_key, invitation=invitation) as rpc:
        rpc.max_gas_price = gwei_to_wei(manifest.settings.max_gas_price)
        unjournaled_contract = SwarmContract(rpc, manifest.contract, key)
        config = await verify_deployed_swarm_contracts(rpc, manifest, unjournaled_contract)
        require_all_members_invited(
            await unjournaled_contract.enrolments(manifest.transaction), config, await unjournaled_contract.domain()
        )
        async with idempotent_command(rpc, key, command) as journal:
            contract = SwarmContract(rpc, manifest.contract, key, journal)
            node = (await contract.member(key.address)).address
            if node == key.address and not isinstance(key, Key):
                raise ConfigError(
                    f"The account 0x{node.hex()} has not registered a node key (a separate signing key for its "
                    f"peer). The peer needs one, because the account's own key is kept in a wallet or an external signer.",
                    "Register a node key first with `swarmp2p key name`.",
                )
            recorded_addresses = (await contract.addresses()).get(node, ())

            async def prepare() -> None:
                if not isinstance(key, ByHand):
                    await fund(rpc, key.address)
                await top_up_stake(rpc, manifest, key, invitation.invite.stake, journal)

            view = await enroll_as_swarm_member(
                contract, manifest, config, invitation, addresses or recorded_addresses, rpc.now(), prepare
            )
            member = view.owned_by(key.address)
    if isinstance(key, ByHand):
        return -1
    if member is None:
        raise NotAMember(
            "The enrollment transaction was sent, but the blockchain does not list this account as a member.",
            "Check the blockchain node's log, and then join again.",
        )
    return member.index


def check_genesis_model_file(manifest: Manifest, model: Path) -> None:
    """Check that a file is the initial model from which the swarm starts training. This function blocks while it hashes
    the file.

    Raises:
        SchemaMismatch: If the file is a different model, or cannot be used as an initial model at all.
    """
    completed = complete_draft_manifest(manifest, model)
    if (completed.genesis, completed.size, completed.schema) != (manifest.genesis, manifest.size, manifest.schema):
        raise SchemaMismatch(
            f"{model} is not the swarm's initial model: its CID is {completed.genesis_cid}, but "
            f"{manifest.genesis_cid} was expected.",
            "Ask the founders for their model file, or join without a model file to download the initial model from them.",
        )
