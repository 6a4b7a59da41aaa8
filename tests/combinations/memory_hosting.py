"""The chain and the network of `SwarmPeer.create` and `SwarmPeer.join`, in memory and with any number of contracts."""

import time
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock

from swarmp2p.control.admin import founding
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.summary import log_draft_manifest_warnings
from swarmp2p.core.contract_events import Joined, Updated
from swarmp2p.peer import startup
from swarmp2p.peer.hosting import creating, hosted_member, more_rounds, start_model, succession
from swarmp2p.testing.fake_control_plane import MEMORY_CHAIN_ID, InMemorySwarmContractClient, MemoryChain


class ContractClient(InMemorySwarmContractClient):
    """The in-memory client with those parts of `SwarmContract` that founders and privacy ledgers need."""

    def __init__(self, chains, address, account):
        super().__init__(chains[address], account)
        self.rpc = chains

    def now(self):
        return time.time()

    async def count_updates(self, member, transaction=b"", *, masked=False):
        _, events = await self.history()
        masked_rounds = {event.round + 1 for event in events if isinstance(event, Joined)}
        updates = [event for event in events if isinstance(event, Updated) and event.address == member]
        return len({update.digest for update in updates if not masked or update.round in masked_rounds})


def host_in_memory(patch, network):
    """Connect all peers to `network`, and return a dictionary that receives each deployed contract by its address."""
    chains = {}

    async def deploy_swarm(draft, home, model, *, content, write):
        terms = founding.complete_draft_manifest(draft, model)
        log_draft_manifest_warnings(terms)
        terms = manifest_with_founder_signatures(terms, [agree(terms, home.key)])
        address = bytes([len(chains) + 1]) * 20
        chains[address] = MemoryChain(terms.config(), time.time, address)
        founding.store_initial_model_and_terms_file(home, replace(draft, rule=terms.rule), terms.digest, model, content)
        founded = founding.Founded(terms.with_contract(MEMORY_CHAIN_ID, address, b"t" * 32), funded=False)
        write(founded)
        return founded

    def open_client(terms, key):
        return nullcontext((ContractClient(chains, terms.contract, key.address), chains[terms.contract].model.config))

    @asynccontextmanager
    async def open_resources(home, terms, options, reach, opened_network, fallbacks, roster):
        async with open_client(terms, home.key) as (client, config), network.open_host(home.key.secret) as host:
            yield startup.OpenedPeerResources(terms, config, home, client, host, now=time.time, roster=roster)

    patch.setattr(hosted_member, "open_resources", open_resources)
    patch.setattr(creating, "check_can_listen", lambda address: None)
    patch.setattr(succession, "deploy_swarm", deploy_swarm)
    patch.setattr(succession, "_skip_used_addresses", AsyncMock())
    for module in (hosted_member, start_model):
        patch.setattr(module, "supervise_embedded_chain", lambda home, port: nullcontext())
    for module in (founding, start_model):
        patch.setattr(module, "open_verified_contract_client", open_client)
    for module in (more_rounds, start_model, startup, succession):
        patch.setattr(module, "SwarmContract", ContractClient)
    return chains
