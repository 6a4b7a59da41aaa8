"""The stored documents of a consortium on evmd, and its way to validators."""

from dataclasses import replace

import pytest
from pydantic import ValidationError

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.studies.chain.choice import approve_chain, chain_for_study, offered_chain, propose_chain, share_a_chain
from swarmp2p.studies.documents import (
    ChainChoice,
    PlannedRun,
    Study,
    ValidatorGenesis,
    ValidatorKeys,
    ValidatorProposal,
)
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


@pytest.mark.integration
@pytest.mark.needs("validator")
def test_a_consortium_on_evmd_keeps_its_record_and_moves_to_validators(tmp_path):
    stores = make_stores(tmp_path)
    set_up(stores, propose(stores))
    record = {*stores[0].documents}
    for store in stores:
        (store.site.path / "site.toml").write_text('evmd = "bin/evmd"\n')
    first, *others = stores = [DocumentStore(store.site) for store in stores]
    assert first.site.settings().evmd
    study = Study(
        nonce="0" * 32, name="a", program="0" * 64, sites=tuple(first.roster.sites), dataset="a", tell=None, lend=False,
        terms={"4": ""}, continue_after=1, expires=1, max_model_size=1, chain="validators", runs=(PlannedRun(label="a"),),
    )  # fmt: skip
    with pytest.raises(ConfigError, match="study validators propose"):
        chain_for_study(others[0], study, first.site.id)

    def deliver(sender):
        for document in sender.find(ChainChoice):
            for store in stores:
                store.add(sender.read_bytes(document.id))

    chain = propose_chain(first)
    deliver(first)
    for store in others:
        approve_chain(offered_chain(store), ApprovalPrompter(lambda _: None, lambda _: None))
        deliver(store)
    for store in stores:
        assert chain_for_study(store, study, first.site.id).genesis == chain.genesis
        assert share_a_chain(store, study.sites)
        assert record < {*DocumentStore(store.site).documents}
