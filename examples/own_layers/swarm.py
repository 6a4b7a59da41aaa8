"""A small swarm in one program, which is founded, run until it stops, and paid."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import trio
from safetensors.numpy import save_file

from examples.own_layers.layers import choose_policy, open_chain, open_network, open_store
from examples.own_layers.learner import PHOTOGRAPHS_PER_MEMBER, SkyLearner, initial_model
from swarmp2p import SwarmPeer
from swarmp2p.common import Home, Key, save_key
from swarmp2p.common.home import KEY_FILE
from swarmp2p.control.admin import deploy_swarm, invite
from swarmp2p.control.chain import RpcClient, fund
from swarmp2p.control.chain.treasury import deploy_token
from swarmp2p.control.terms import Manifest
from swarmp2p.control.terms.manifest import Rewards
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.dataplane.content import ContentStore
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.dataplane.network.interface import OpenHost
from swarmp2p.money import RewardPolicy, claim, open_money, pay_in, read_statement
from swarmp2p.money.earnings import PayStatement
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, local_draft

REWARD_PER_ROUND = 2100
"""The number of token units that each merged round pays out."""


@dataclass(frozen=True)
class Options:
    """The layers to use and the size of the run. See `layers.py` for the layer names."""

    chain: str = "embedded"
    policy: str = "equal"
    content: str = "embedded"
    network: str = "libp2p"
    peers: int = 4
    rounds: int = 4


@dataclass(frozen=True)
class Earning:
    """One member's predicted and actual payout.

    Attributes:
        member: The member's name.
        weight: The member's weight in the merge.
        predicted: The payout that the policy's reference model predicted before settlement.
        paid: The amount that the contracts paid into the member's account.
    """

    member: str
    weight: int
    predicted: int
    paid: int


@dataclass(frozen=True)
class Outcome:
    """The result of a run of the example.

    Attributes:
        manifest: The swarm's manifest.
        heads: The final CID by member name, and the contract's under "contract".
        predicted: The earnings statement before settlement.
        statement: The earnings statement after settlement.
        earnings: Each member's payout.
    """

    manifest: Manifest
    heads: Mapping[str, str]
    predicted: PayStatement
    statement: PayStatement
    earnings: tuple[Earning, ...]

    @property
    def is_consistent(self) -> bool:
        """Whether all members have the same head and were paid as predicted."""
        return len(set(self.heads.values())) == 1 and all(
            earning.predicted == earning.paid for earning in self.earnings
        )


@dataclass(frozen=True)
class FoundedSwarm:
    """A swarm that is ready to run. `reference_policy` is the Python model of a custom reward policy, if any."""

    manifest: Manifest
    keys: Mapping[str, Key]
    reference_policy: RewardPolicy | None


async def run(options: Options, folder: Path) -> Outcome:
    """Found, run and pay the swarm, keeping all files in `folder`."""
    names = [f"observatory {number + 1}" for number in range(options.peers)]
    async with AsyncExitStack() as stack:
        url = await stack.enter_async_context(open_chain(options.chain, folder / "chain"))
        network = await stack.enter_async_context(open_network(options.network))
        stores: dict[str, ContentStore | None] = {}
        for name in names:
            (folder / name).mkdir(parents=True)
            store = stores[name] = open_store(options.content, folder / name)
            if store is not None:
                stack.callback(store.close)
        founded = await found_swarm(options, folder, url, names, stores[names[0]])
        heads: dict[str, str] = {}
        async with trio.open_nursery() as nursery:
            for number, name in enumerate(names):
                nursery.start_soon(run_member, folder, name, SkyLearner(number), stores[name], network, heads)
        return await settle(founded, heads)


async def found_swarm(
    options: Options, folder: Path, url: str, names: list[str], content: ContentStore | None
) -> FoundedSwarm:
    """Create the keys, a token, the contracts and the invitations.

    The founder, `names[0]`, pays all its tokens into the reward pool.

    Args:
        options: The layers and the size of the run.
        folder: The directory for all files.
        url: The URL of the chain's node.
        names: The members' names.
        content: The founder's custom content store, if it has one.
    """
    keys = {name: Key.generate() for name in names}
    founder, pool = keys[names[0]], options.rounds * REWARD_PER_ROUND
    async with RpcClient([url]) as rpc:
        for name, key in keys.items():
            save_key(key, folder / name / KEY_FILE)
            await fund(rpc, key.address)
        token = await deploy_token(rpc, founder.secret, "Starlight", "STAR", pool, founder.address)
        policy, reference_policy = await choose_policy(options.policy, rpc, founder)
    save_file(initial_model(), model := folder / "genesis.safetensors")
    draft = local_draft(
        (founder.address,), len(names), options.rounds, (url,), sync_interval=5, k_max=2,
        # No member is left out of a round, however slow this machine is. Stragglers are not the subject of this
        # example.
        min_updates=len(names), fraction=1.0,
        rewards=Rewards(token, policy, REWARD_PER_ROUND), settings=replace(LOCAL_SETTINGS, linger=60.0),
    )  # fmt: skip
    with Home.open(folder / names[0]) as home:
        manifest = (await deploy_swarm(draft, home, model, content=content)).manifest
    (folder / "swarm.toml").write_text(render(manifest))
    async with open_money(manifest, founder) as money:
        await pay_in(money, pool)
    for name, weight in zip(names, PHOTOGRAPHS_PER_MEMBER, strict=False):
        invitation = await invite(manifest, founder, keys[name].address, max_weight=weight, days=1.0)
        invitation.save(folder / name / "invitation.json")
    return FoundedSwarm(manifest, keys, reference_policy)


async def run_member(
    folder: Path,
    name: str,
    learner: SkyLearner,
    content: ContentStore | None,
    network: OpenHost | None,
    heads: dict[str, str],
) -> None:
    """Run one member until the swarm has stopped, and record its final head in `heads`."""
    async with SwarmPeer.open(
        folder / "swarm.toml",
        home=folder / name,
        invitation=folder / name / "invitation.json",
        listen=["/ip4/127.0.0.1/tcp/0"],
        learner=learner,
        weight=learner.weight,
        content=content,
        network=network,
    ) as peer:
        async for merged in peer.rounds():
            print(
                f"{name}: round {merged.number}, model {merged.merged}, {merged.included} updates, metric {merged.metric:.3f}"
            )
        heads[name] = str(peer.head)


async def settle(founded: FoundedSwarm, heads: Mapping[str, str]) -> Outcome:
    """Predict each member's payout, claim it, and read the resulting token balances."""
    manifest, keys = founded.manifest, founded.keys
    predicted = await read_statement(manifest, founded.reference_policy)
    earnings = []
    for number, (name, key) in enumerate(keys.items()):
        account = predicted.account(key.address)
        expected = account.unsettled if account is not None else 0
        async with open_money(manifest, key) as money:
            if expected:
                await claim(money)
            paid = await (await money.treasury.token()).balance(key.address)
            view = await money.contract.state()
        earnings.append(Earning(name, PHOTOGRAPHS_PER_MEMBER[number], expected, paid))
    contract = str(cid(view.head, manifest.size))
    statement = await read_statement(manifest, founded.reference_policy)
    return Outcome(manifest, {**heads, "contract": contract}, predicted, statement, tuple(earnings))
