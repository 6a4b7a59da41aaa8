"""The documents of a consortium's validators, the supervision of evmd, and its connections through the services."""

import subprocess
import sys
from dataclasses import replace
from functools import partial

import pytest
import trio
from pydantic import ValidationError

from swarmp2p.common.identity import Key
from swarmp2p.common.locks import open_locked
from swarmp2p.common.ports import free_ports
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.legacy.cometbft import find_evmd
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.errors import ConfigError, HomeLocked, MessageRefused
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.studies import service
from swarmp2p.studies.chain.evmd_state import established_validators, pending_validators, require_validators_for
from swarmp2p.studies.documents import (
    PlannedRun,
    SiteAddress,
    Study,
    ValidatorGenesis,
    ValidatorKeys,
    ValidatorProposal,
)
from swarmp2p.studies.legacy.evmd_commands import approve_validators, propose_validators
from swarmp2p.studies.legacy.evmd_genesis import derive_genesis, require_agreed_genesis, require_signing_state
from swarmp2p.studies.legacy.evmd_node import run_exclusively
from swarmp2p.studies.site import Site
from swarmp2p.studies.store import DocumentStore
from tests.control.terms.manifest_support import MINIMAL

KEYS = {
    "node_id": "3817066846af1a478ec7821550397bcccc9c1725",
    "account": "cosmos172z5lrxew9anzylcpmv2rngzdd83c0hppcf40t",
    "operator": "cosmosvaloper172z5lrxew9anzylcpmv2rngzdd83c0hpyvaqrc",
    "account_key": "Ar5PgKMY0aq2RtGwW+VnEPP5wImTqcWjNBXmEYse9z0i",
    "consensus_key": "lmfSR68eZhEdDHvYBBJvHgR4qXTtnM6ZFpfxGqlzLr0=",
    "signature": "A" * 87 + "=",
}
PARENT = """
import sys, trio
from pathlib import Path
from swarmp2p.studies.legacy.evmd_node import run_exclusively

async def main():
    async with run_exclusively(["sleep", "600"], Path("lock"), Path("log")):
        print("started", flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


def make_stores(folder, count=4):
    keys = [Key.from_seed(f"site {number}") for number in range(count)]
    manifest = replace(parse_manifest(MINIMAL), founders=tuple(key.address for key in keys), rpc=(), bootstrap=())
    for number in range(count):
        (folder / str(number)).mkdir()
    return [DocumentStore(Site(folder / str(number), key, manifest, "c" * 64)) for number, key in enumerate(keys)]


def share(stores, author, body):
    """Sign a document at one site, and deliver it to all."""
    document = author.publish(body)
    for store in stores:
        store.add(author.read_bytes(document.id))
    return document


def propose(stores, number=1):
    sites = tuple(sorted(stores[0].roster.sites))
    return share(stores, stores[0], ValidatorProposal(number=number, sites=sites, evmd_version="0.3.2")).id


def set_up(stores, proposal, digests="aaaa"):
    for store, digest in zip(stores, digests, strict=True):
        share(stores, store, ValidatorKeys(proposal=proposal, **KEYS))
        share(stores, store, ValidatorGenesis(proposal=proposal, sha256=digest * 64))


def test_three_sites_cannot_have_validators(tmp_path):
    stores = make_stores(tmp_path, 3)
    with pytest.raises(
        ConfigError,
        match="At least 4 sites are required to run blockchain validators, because a chain with only 3 validators stops",
    ):
        propose_validators(stores[0])
    with pytest.raises(ValidationError, match="at least 4"):
        propose(stores)


def test_a_proposal_lists_each_site_of_the_roster_once(tmp_path):
    store = make_stores(tmp_path, 5)[0]
    roster = sorted(store.roster.sites)
    others = [site for site in roster if site != store.site.id]
    for sites in (sorted([store.site.id, *others[1:]]), roster + roster[-1:], [*roster, "0x" + "f" * 40]):
        with pytest.raises(
            MessageRefused, match=r"exactly the consortium's sites \(from a current or earlier roster\)"
        ):
            store.publish(ValidatorProposal(number=1, sites=sites, evmd_version="0.3.2"))


@pytest.mark.parametrize(
    "change",
    [
        {"operator": "cosmosvaloper1" + "q" * 38},
        {"account": "--home=/"},
        {"node_id": KEYS["node_id"] + "@example.invalid:1"},
        {"consensus_key": "AAAA"},
        {"stake": "2"},
    ],
)
def test_validator_keys_hold_nothing_else(change):
    with pytest.raises(ValidationError):
        ValidatorKeys(proposal="a" * 64, **KEYS | change)


def test_keys_are_final_and_need_a_known_proposal(tmp_path):
    first, second, *_ = stores = make_stores(tmp_path)
    with pytest.raises(MessageRefused, match="refers to an unknown proposal"):
        first.publish(ValidatorKeys(proposal="a" * 64, **KEYS))
    keys = share(stores, first, ValidatorKeys(proposal=propose(stores), **KEYS)).body
    with pytest.raises(MessageRefused, match="already signed a different document"):
        second.add(first.sign(keys.model_copy(update={"node_id": "0" * 40}), 1))


def test_only_equal_genesis_files_establish_or_replace_validators(tmp_path):
    stores = make_stores(tmp_path)
    store = stores[1]
    study = Study(
        nonce="0" * 32, name="a", program="0" * 64, sites=tuple(store.roster.sites), dataset="a", tell=None, lend=False,
        terms={"4": ""}, continue_after=1, expires=1, max_model_size=1, chain="validators", runs=(PlannedRun(label="a"),),
    )  # fmt: skip
    set_up(stores, propose(stores), digests="aaab")
    assert "different genesis files" in pending_validators(store).summary
    with pytest.raises(ConfigError, match="no validator has been set up"):
        require_validators_for(store, study)

    set_up(stores, second := propose(stores, 2))
    require_validators_for(store, study)
    third = propose(stores, 3)
    assert (established_validators(store).id, pending_validators(store).id) == (second, third)
    set_up(stores, third)
    reloaded = DocumentStore(store.site)
    assert (established_validators(reloaded).id, pending_validators(reloaded)) == (third, None)


def test_a_validator_does_not_start_with_shared_keys_or_changed_files(tmp_path):
    stores = make_stores(tmp_path)
    set_up(stores, propose(stores))
    validators = established_validators(stores[0])
    with pytest.raises(ConfigError, match="same validator key"):
        trio.run(derive_genesis, validators, tmp_path / "evmd")
    with pytest.raises(ConfigError, match="instead of restoring a backup"):
        require_signing_state(validators)
    (validators.home / "config").mkdir(parents=True)
    (validators.home / "config/genesis.json").write_text("{}")
    with pytest.raises(ConfigError, match="not the genesis file on which the sites agreed"):
        require_agreed_genesis(validators)


def test_another_review_code_creates_no_keys(tmp_path):
    stores = make_stores(tmp_path)
    propose(stores)
    with pytest.raises(ConfigError, match="does not match the review"):
        approve_validators(stores[1], ApprovalPrompter(print, print, True, "-".join(["00000"] * 5)))
    assert pending_validators(stores[1]).needs_review
    assert not pending_validators(stores[1]).home.exists()


@pytest.mark.integration
def test_a_child_runs_only_once_and_ends_with_its_killed_parent(tmp_path):
    async def start_another():
        async with run_exclusively(["true"], tmp_path / "lock", tmp_path / "log"):
            pass

    async def wait_for_lock():
        return await trio.to_thread.run_sync(open_locked, tmp_path / "lock", abandon_on_cancel=True)

    with subprocess.Popen([sys.executable, "-c", PARENT], cwd=tmp_path, stdout=subprocess.PIPE) as parent:
        try:
            assert parent.stdout.readline() == b"started\n"
            with pytest.raises(HomeLocked):
                trio.run(start_another)
        finally:
            parent.kill()
    open(trio.run(wait_for_lock)).close()


@pytest.mark.long
@pytest.mark.deprecated_chain
def test_four_services_start_one_chain_through_two_ports(tmp_path):
    find_evmd()
    stores, contexts, scopes = make_stores(tmp_path), {}, {}
    endpoints = [(("127.0.0.1", port),) for port in free_ports(2)] + [(), ()]
    for store, own in zip(stores, endpoints, strict=True):
        share(stores, store, SiteAddress(endpoints=own))
    share(stores, stores[0], propose_validators(stores[0]).document.body)
    for store in stores:
        approve_validators(store, ApprovalPrompter(print, print))

    async def serve(number, task_status):
        with trio.CancelScope() as scopes[number]:
            ports = service.PortSettings(endpoints[number], endpoints[number])
            await service.serve(stores[number].site, ports, partial(print, number), task_status=task_status)

    async def wait_for_blocks(ctx):
        async with RpcClient([await ctx.wait_for(lambda: ctx.validator_url)]) as rpc:
            first = latest = await rpc.block_number()
            while latest < first + 3:
                latest = await rpc.wait_for_block(latest, timeout=60)

    async def main():
        async with trio.open_nursery() as nursery:
            for number in range(4):
                contexts[number] = await nursery.start(serve, number)
            for ctx in contexts.values():
                await ctx.wait_for(lambda ctx=ctx: ctx.validator_url)
            scopes[0].cancel()
            await wait_for_blocks(contexts[3])
            nursery.cancel_scope.cancel()

    trio.run(main)
    homes = [established_validators(DocumentStore(store.site)).home for store in stores]
    assert len({(home / "config/genesis.json").read_bytes() for home in homes}) == 1
