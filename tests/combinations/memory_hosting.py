"""The chain and the network of `SwarmPeer.create` and `SwarmPeer.join`, in memory and with any number of contracts."""

import time
from contextlib import asynccontextmanager, nullcontext
from copy import deepcopy
from dataclasses import replace
from unittest.mock import AsyncMock

from swarmp2p.control.admin import founding
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.summary import log_draft_manifest_warnings
from swarmp2p.core.contract_events import Joined, Updated
from swarmp2p.core.errors import ChainUnreachable, WrongChain
from swarmp2p.peer import startup
from swarmp2p.peer.hosting import creating, hosted_member, member_histories, more_rounds, start_model, succession
from swarmp2p.testing.fake_control_plane import MEMORY_CHAIN_ID, InMemorySwarmContractClient, MemoryChain


class Chains(dict):
    """The deployed contracts by address.

    Attributes:
        host: The account whose peer runs the chain, or None if the chain runs by itself.
        is_served: Whether that peer serves the other accounts.
        is_ended: Returns whether it refuses a transaction, as `RpcProxy.is_ended` does.
    """

    def __init__(self):
        super().__init__()
        self.deployments = 0
        self.host = None
        self.is_served = True
        self.is_ended = lambda transaction: False

    def back_up(self):
        return {address: deepcopy((chain.model, chain.records)) for address, chain in self.items()}

    def restore(self, backup):
        for address, chain in [*self.items()]:
            chain.transact(lambda model: None)  # This wakes the peers that wait for a block.
            if address not in backup:
                del self[address]
                continue
            chain.model, chain.records = deepcopy(backup[address])
            chain._recorded_count = len(chain.model.events)


class ContractClient(InMemorySwarmContractClient):
    """The in-memory client with those parts of `SwarmContract` that founders and privacy ledgers need."""

    def __init__(self, chains, address, account):
        self.rpc = chains
        self.address = address
        self.account = account

    @property
    def _chain(self):
        chains = self.rpc
        is_member = any(chain.model.members.get(self.account) for chain in chains.values())
        if not (chains.is_served or self.account == chains.host) and (is_member or self.address not in chains):
            raise ChainUnreachable("The founder's chain is off.")
        if self.address not in chains:
            raise WrongChain("The chain has no such contract.")
        return chains[self.address]

    async def finalize(self, *arguments):
        selector = load_compiled_contract().functions["finalize"].selector
        if self.rpc.is_ended((self.address + selector).hex()):
            raise ChainUnreachable("The founder refuses this merge.")
        return await super().finalize(*arguments)

    def now(self):
        return time.time()

    async def count_updates(self, member, transaction=b"", *, masked=False):
        _, events = await self.history()
        masked_rounds = {event.round + 1 for event in events if isinstance(event, Joined)}
        updates = [event for event in events if isinstance(event, Updated) and event.address == member]
        return len({update.digest for update in updates if not masked or update.round in masked_rounds})


def host_in_memory(patch, network):
    """Connect all peers to `network`, and return a dictionary that receives each deployed contract by its address."""
    chains = Chains()

    async def deploy_swarm(draft, home, model, agreements, *, content, write):
        terms = founding.complete_draft_manifest(draft, model)
        log_draft_manifest_warnings(terms)
        terms = manifest_with_founder_signatures(terms, [agree(terms, home.key)])
        chains.deployments += 1
        address = bytes([chains.deployments]) * 20
        chains[address] = MemoryChain(terms.config(), time.time, address)
        founding.store_initial_model_and_terms_file(home, replace(draft, rule=terms.rule), terms.digest, model, content)
        founded = founding.Founded(terms.with_contract(MEMORY_CHAIN_ID, address, b"t" * 32), funded=False)
        write(founded)
        return founded

    def open_client(terms, key):
        return nullcontext((ContractClient(chains, terms.contract, key.address), terms.config()))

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
    for module in (member_histories, more_rounds, start_model, startup, succession):
        patch.setattr(module, "SwarmContract", ContractClient)
    return chains
