"""The formation of a consortium without a first swarm.

The founder signs a manifest that is never deployed, and is the only site in roster 0. Once each of its partners has
presented a ticket, it compares their fingerprints and approves roster 1, which admits them all.
"""

import secrets
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from swarmp2p.common.file_names import MANIFEST_FILE, PEER_HOME_DIR
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.common.home import Home
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest_file import parse_manifest, render, template_text
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import NO_ADDRESS
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.founding.open import SwarmFoundingCommandOptions, apply_founding_options
from swarmp2p.sandbox.dry_run import load_project_swarm_settings
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import MAX_SITES, site_id
from swarmp2p.studies.roster.changes import is_forming, key_fingerprint
from swarmp2p.studies.roster.issued_tickets import IssuedConsortiumTicket
from swarmp2p.studies.site import Site
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.network import Endpoint


def create_consortium(folder: Path, options: SwarmFoundingCommandOptions) -> DocumentStore:
    """Turn a project directory into the founder's site. The partners can change until they have been admitted."""
    with Home.open(folder / PEER_HOME_DIR) as home:
        stored = NodeSettings.load(home.path)
        settings = apply_founding_options(stored, options, founded=False).with_default_port()
        settings.listen_addresses(str(home.key.peer_id))  # An invalid address is refused before it is stored.
        if len(settings.partners) >= MAX_SITES:
            raise ConfigError(f"A consortium can have at most {MAX_SITES} sites.", "Name fewer partners.")
        if Site.find(folder) is None:
            _write_manifest(ProjectDir(folder), home)
        store = DocumentStore(Site.open(folder))
        is_changed = {*settings.partners} != {*stored.partners} or options.renew
        if (
            store.site.has_first_swarm
            or store.site.id != site_id(home.key.address)
            or (is_changed and not is_forming(store))
        ):
            raise ConfigError(
                "This folder already belongs to a consortium.",
                "Run `swarmp2p serve`, and add a site with `swarmp2p invite --ticket NAME --consortium`.",
            )
        options.store_relays(home)
        replace(settings.with_genesis(""), chain_port=0).save(home.path)
    with_names(names_file(folder / MANIFEST_FILE), {store.site.id: settings.name})
    return store


def _write_manifest(folder: ProjectDir, home: Home) -> None:
    """Write a manifest without a contract. A random digest stands for its model, and makes the consortium's ID unique."""
    name, nonce = load_project_swarm_settings(folder).name, secrets.token_bytes(32)
    draft = replace(parse_manifest(template_text(home.key.address)), rule=DEFAULT_RULE_ID)
    terms = replace(draft, name=name, purpose="Each study states its own.", rpc=()).with_genesis(nonce, 1000, nonce)
    signed = manifest_with_founder_signatures(terms, [agree(terms, home.key)]).with_contract(1, NO_ADDRESS)
    header = "# This file identifies the consortium. Do not edit it. Each study has its own settings.\n"
    write_file_readable_by_others(folder / MANIFEST_FILE, header + render(signed))


def issue_founding_tickets(
    site: Site, endpoints: Sequence[Endpoint], renew: Collection[str]
) -> dict[str, InvitationTicket]:
    """Give each partner a valid ticket, void all others, and return the tickets that have not been presented."""
    partners = NodeSettings.load(site.home).partners
    for issued in IssuedConsortiumTicket.load_all(site).values():
        if issued.name not in partners or issued.name in renew or (issued.has_expired and not issued.holder):
            issued.path(site).unlink()
    for name in {*partners} - IssuedConsortiumTicket.load_all(site).keys():
        IssuedConsortiumTicket(name, replaces=None).save(site)
    tickets = IssuedConsortiumTicket.load_all(site)
    return {name: tickets[name].for_consortium(site, endpoints) for name in partners if not tickets[name].holder}


async def report_formation(ctx: ServiceContext) -> None:
    """Tell the founder which partners have connected, and when it can admit them."""
    reported = set[str]()
    while is_forming(ctx.store):
        tickets = IssuedConsortiumTicket.load_all(ctx.site)
        holders = {item.holder: name for name, item in tickets.items() if item.holder}
        for holder in holders.keys() - reported:
            ctx.report(
                f"{holders[holder]} has connected. Verify this key fingerprint by phone: {key_fingerprint(holder)}. "
                f"If it differs, stop this command and run `swarmp2p open --consortium --renew {holders[holder]}`."
            )
        reported |= holders.keys()
        if absent := sorted(tickets.keys() - holders.values()):
            ctx.set_notice("formation", f"Waiting for {join_with_and(absent)} to run `swarmp2p accept`.")
        else:
            ctx.set_notice("formation", "To admit the partners, run `swarmp2p study approve roster-1` in this folder.")
        await ctx.changed.wait()
    ctx.set_notice("formation", None)
