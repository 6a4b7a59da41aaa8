"""The steps in which an attempt's sites create its swarm. Each step is stored before it is sent, and is safe to repeat."""

from dataclasses import replace

import trio

from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.common.home import Home, key_of
from swarmp2p.control.admin.founding import Founded, complete_draft_manifest, deploy_swarm
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.founder_agreement import Agreement, agree
from swarmp2p.control.terms.invitation import new_invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import ConfigError, MessageRefused, QuotaExceeded, WrongChain
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NodeSettings
from swarmp2p.project.diagnostics.disk_space import check_disk_space
from swarmp2p.studies.chain.service import wait_for_deployment
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import (
    Deployment,
    InvitationSignatures,
    Join,
    ManifestSignature,
    address_of,
    site_id,
)
from swarmp2p.studies.gate import objection_to_continuing
from swarmp2p.studies.results.attempt_manifest import deployed_manifest, draft_for_attempt
from swarmp2p.studies.results.run_folder import RunFolder
from swarmp2p.studies.runs.start_model import obtain_start_model
from swarmp2p.studies.state import Attempt

MEMBERSHIP_DAYS = 3650.0
"""The validity of a run's memberships. The keys are used for nothing else, so they need not expire earlier."""


async def join_attempt(ctx: ServiceContext, attempt: Attempt) -> None:
    """Create the attempt's folder with its key and first model, and commit this site to the attempt."""
    folder = RunFolder(attempt)
    objection = objection_to_continuing(attempt.run, attempt.start.sites, attempt.start.rounds_done)
    if objection and ctx.me not in attempt.keys:  # Only now has the previous attempt's node stopped adding rounds.
        raise MessageRefused(objection)
    await trio.to_thread.run_sync(folder.create)
    if ctx.me not in attempt.keys:
        await obtain_start_model(ctx, attempt)
    key = await trio.to_thread.run_sync(key_of, folder.home)
    if ctx.publish(Join(**attempt.reference, key=site_id(key.address))).body.key != site_id(key.address):
        raise ConfigError(f"The key with which this site joined the run is missing from {folder.home}.")


async def found_swarm(ctx: ServiceContext, attempt: Attempt, url: str) -> Manifest:
    """Sign the manifest, wait for its deployment, and obtain this site's invitation.

    Args:
        ctx: The service's shared state.
        attempt: An attempt that this site has joined.
        url: The local address of the attempt's chain.

    Returns:
        The swarm's manifest.
    """
    folder, study = RunFolder(attempt), attempt.run.study
    await ctx.wait_for(lambda: len(attempt.keys) == len(attempt.start.sites))
    program = await trio.to_thread.run_sync(ctx.site.load_program, study.id, study.plan.program)
    draft = replace(draft_for_attempt(attempt, program.cid), rpc=(url,))
    terms = await trio.to_thread.run_sync(complete_draft_manifest, draft, folder.path / INITIAL_MODEL_FILE)
    if attempt.deployment is None and (disk := check_disk_space(terms, folder.home)).mends:
        raise QuotaExceeded(f"There is not enough disk space: {disk.said}.", "Free up disk space.")
    key = await trio.to_thread.run_sync(key_of, folder.home)
    ctx.publish(ManifestSignature(**attempt.reference, signature=agree(terms, key).signature.hex()))
    if attempt.host == ctx.me and attempt.deployment is None:
        await _deploy(ctx, attempt, draft, terms)
    await ctx.wait_for(lambda: attempt.deployment)
    manifest = replace(deployed_manifest(attempt), rpc=(url,))
    if manifest.digest != terms.digest:
        raise WrongChain("The run's host has deployed different swarm settings than the study specifies.")
    if attempt.chain_host is None:
        await wait_for_deployment(url, manifest)
    folder.write_manifest(manifest, ctx.store.names())
    if attempt.previous is not None:
        await trio.to_thread.run_sync(RunFolder(attempt.previous).discard_working_files)
    if not (folder.home / INVITATION_FILE).exists():
        await _exchange_invitations(ctx, attempt, manifest)
    return manifest


async def _deploy(ctx: ServiceContext, attempt: Attempt, draft: Manifest, terms: Manifest) -> None:
    def publish(founded: Founded) -> None:
        ctx.publish(Deployment(**attempt.reference, manifest=render(replace(founded.manifest, rpc=()))))

    await ctx.wait_for(lambda: len(ctx.store.find(ManifestSignature, attempt.id)) == len(attempt.start.sites))
    signatures = ctx.store.by_author(ManifestSignature, attempt.id).values()
    agreements = [Agreement.on(terms, bytes.fromhex(signed.signature)) for signed in signatures]
    folder = RunFolder(attempt)
    with Home.open(folder.home, create=False) as home:
        await deploy_swarm(draft, home, folder.path / INITIAL_MODEL_FILE, agreements, write=publish)


async def _exchange_invitations(ctx: ServiceContext, attempt: Attempt, manifest: Manifest) -> None:
    home, deployment, own_key = RunFolder(attempt).home, attempt.deployment, attempt.keys[ctx.me]
    assert deployment is not None
    key = await trio.to_thread.run_sync(key_of, home)
    async with open_verified_contract_client(manifest, key) as (contract, _):
        domain = await contract.domain()
        members = {invitee: await contract.member(address_of(invitee)) for invitee in attempt.keys.values()}
    limits = {"days": MEMBERSHIP_DAYS, "deadline_days": MEMBERSHIP_DAYS, "now": deployment.time}
    invitations = {
        invitee: new_invitation(manifest, member, max_weight=NodeSettings().max_weight, **limits)
        for invitee, member in members.items()
        if not member.term
    }
    signatures = {invitee: item.signed(key, domain).signatures[0].hex() for invitee, item in invitations.items()}
    ctx.publish(InvitationSignatures(**attempt.reference, signatures=signatures))

    def valid_signatures() -> list[bytes]:
        received = ctx.store.by_author(InvitationSignatures, attempt.id).values()
        offered = (bytes.fromhex(item.signatures[own_key]) for item in received if own_key in item.signatures)
        by_signer = invitations[own_key].with_signatures(offered).by_signer(domain)
        valid = [signature for signer, signature in by_signer.items() if signer in manifest.founders]
        return valid if len(valid) >= manifest.k_invite else []

    invitations[own_key].with_signatures(await ctx.wait_for(valid_signatures)).save(home / INVITATION_FILE)
