"""`SwarmPeer`, the class that an application embeds to take part in a swarm."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, Unpack, cast

import trio
from multiformats import CID

from swarmp2p.common.files import require_safe_output_path
from swarmp2p.common.identity import parse_address
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.ballot import Ballot
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.pending_decisions import DECISION_ID_PREFIX, Decision, find_decision, list_open_decisions
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import NO_ADDRESS, Address, Phase, VoteKind
from swarmp2p.dataplane.content.interface import ContentStore, OpenStore
from swarmp2p.dataplane.network.interface import OpenHost
from swarmp2p.ml.merge.tensors import ArrayFramework, validate_model_output_path
from swarmp2p.peer.context import Context
from swarmp2p.peer.devices.passes import DeviceTicket
from swarmp2p.peer.events import BestModel, Event, MergedModel, Result, Round, Status, StepHook
from swarmp2p.peer.extension import Extension
from swarmp2p.peer.files.saved_models import require_array_framework
from swarmp2p.peer.hosting import model_orders
from swarmp2p.peer.hosting.device_tickets import format_device_ticket
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.hosted_member import HostedMember, MemberSetup, open_member
from swarmp2p.peer.hosting.keywords import CreateKeywords, JoinKeywords, Terms, TicketKeywords
from swarmp2p.peer.hosting.membership_report import (
    MemberInfo,
    Order,
    ReleaseInfo,
    describe_release,
    describe_renewals,
    find_order,
    list_members,
    list_orders,
    list_releases,
)
from swarmp2p.peer.hosting.restarts import StartMember, run_across_swarms
from swarmp2p.peer.hosting.ticket_planning import format_ticket
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.options import (
    DEFAULT_LISTEN_ADDRESSES,
    DEFAULT_PEER_DATA_DIR,
    MemberKeywords,
    PeerOptions,
    require_known_keywords,
)
from swarmp2p.peer.participation import Participation
from swarmp2p.peer.record.merged_models import MergedModels, ModelIterator
from swarmp2p.peer.runtime.asyncio_bridge import (
    AsyncioBridge,
    BridgedIterator,
    bridge_for_caller,
    bridge_for_running_loop,
    runs_in_peer_thread,
)
from swarmp2p.peer.runtime.path_arguments import anchor_path_arguments, anchor_ticket
from swarmp2p.peer.runtime.round_stream import CompletedRoundIterator, CompletedRoundStream
from swarmp2p.peer.state.hooks import PeerHooks
from swarmp2p.peer.votes.signing import ProposalSigner


class SwarmPeer:
    """A running member of a swarm, which trains a learner and merges its weights with the other members'.

    Get one from `create`, `join` or `open` under asyncio or trio, and call its methods from that event loop. Programs
    without an event loop can use `BlockingSwarmPeer` instead.

    Args:
        context: The peer's opened resources and shared state, which `open` creates.

    Example:
        ```python
        async def main():
            async with SwarmPeer.join(ticket, home="state", learner=learner) as peer:
                async for round_ in peer.rounds():
                    print(round_)
                await peer.export("best.safetensors")

        asyncio.run(main())  # or trio.run(main)
        ```
    """

    def __init__(self, context: Context) -> None:
        self._rounds = CompletedRoundStream()
        models = MergedModels(context, lambda: self._participation.is_over())
        self._participation: Participation = Participation(context, self._rounds, models)
        self._bridge: AsyncioBridge | None = None
        """The link to the asyncio event loop that opened this peer, or None under trio."""

    @property
    def _ctx(self) -> Context:
        return self._participation.context

    @property
    def _models(self) -> MergedModels:
        return self._participation.models

    def _move_to(self, context: Context) -> None:
        """Continue in the founder's next swarm, or in the same one after a restart."""
        left = self._ctx
        last_round = self._participation.last_round if context.manifest.contract == left.manifest.contract else 0
        self._participation = Participation(context, self._rounds, self._models, last_round)
        self._models.use(context)
        self._rounds.resume()
        left.set_view(left.contract_view)  # This wakes the callers that wait for the swarm.

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        manifest: str | Path,
        *,
        learner: Learner | None,
        weight: int | Callable[[], int] | None = None,
        home: str | Path = DEFAULT_PEER_DATA_DIR,
        listen: Sequence[str] = DEFAULT_LISTEN_ADDRESSES,
        invitation: str | Path | None = None,
        sync_interval: int | Callable[[int], int] | Literal["adaptive"] | None = None,
        settings: PeerSettings | None = None,
        on_step: StepHook | None = None,
        content: ContentStore | OpenStore | None = None,
        network: OpenHost | None = None,
        max_ipfs_peers: int = 0,
        announce: Sequence[str] = (),
        share_results: Literal["nothing", "votes", "numbers", "table", "exact"] | None = None,
        share_local_model: bool = False,
        local_model: str | Path | None = None,
        ipfs: str | None = None,
        max_storage_mb: int | None = None,
        mdns: bool = False,
        on_message: Callable[[str], object] | None = None,
        extensions: Sequence[Extension] = (),
        approve: Callable[[Terms], bool] | None = None,
    ) -> AsyncIterator["SwarmPeer"]:
        """Take part in a swarm for the duration of an `async with` block.

        Leaving the block, whether normally, by an error or by cancellation, stops the peer but never leaves the swarm.
        The next `open` with the same `home` directory resumes, and loses at most the batches since the last update. If
        the chain does not respond, the peer logs a warning and waits.

        The home decides what runs alongside the peer. One from `create` or `join` has the same duties here: its chain,
        validator, tickets and orders. Its stored addresses and invitation apply unless others are passed.

        An error that ends the peer cancels the block and is then raised from it. Under asyncio, the peer works in its
        own thread, so it does not block the event loop.

        Args:
            manifest: The path of the swarm's configuration file, `swarm.toml`, after the swarm has been founded on the
                chain. It names the chain, which can be any Ethereum node (docs/guides/advanced/custom-backends.md).
            learner: The model to train (see `Learner`), or None to follow the swarm without training.
            weight: This member's weight in the merge, usually its number of samples, up to the limit in its invitation.
                The default is `learner.weight`. It can also be a function without arguments, so that the data may
                grow. The function is called in a worker thread after the training for each update, or before it in a
                swarm with a pace, and its result is capped at the limit. While it returns 0, the member sits out.
            home: The directory for the key, journal and content. It is created if it is missing, unless an invitation
                is given, because an invitation is for an existing key.
            listen: The addresses to listen on, such as "0.0.0.0:4001" or "/ip4/0.0.0.0/tcp/4001".
            invitation: The file of a signed invitation, used if this key is not a member yet.
            sync_interval: The number of local batches between two merges. Defaults to the manifest's value. It can also
                be a function of the round number, called in a worker thread, or "adaptive" to follow the metric of
                the merged models (docs/reference/embedded-peers.md).
            settings: This peer's local settings. Defaults to the `[local]` section of the manifest, whose
                `round_trip` and `confirmations` also apply if you leave them at 0.
            on_step: A callback that is called just before each protocol step of a round (not each training batch), for
                fault injection and displays. It runs in the caller's event loop, and the peer waits for it.
            content: A content store that the caller opens and closes, or a function that opens one in a directory of
                the home, such as `partial(KuboStore, api="/ip4/127.0.0.1/tcp/5001")`. Defaults to the embedded store.
            network: A function that opens a custom host instead of libp2p. `listen` and `announce` are then ignored.
            max_ipfs_peers: The number of non-member IPFS nodes that may be connected at once to fetch merged models by CID
                (docs/guides/results/export-and-publish.md). With 0, only members can connect.
            announce: The addresses at which others reach this peer, if they differ from `listen`, for example behind a
                router or by a DNS name ("a.example:4001").
            share_results: The evaluation results that are disclosed to the other members
                (docs/guides/results/site-evaluation.md). With "votes", they get only this member's votes on whether a
                model improved, which the swarm's agreed settings must allow. With "numbers", they also get all metrics
                that `evaluate` returns, and with "table" also the sample counts by class and the confidence intervals.
                Both withhold classes and groups below ten, which "exact" shares too.
                With "nothing" or None, they learn only what the swarm needs to choose the best model.
            share_local_model: Whether to share this member's local model at the end, so that the members that disclose
                results can evaluate it. This requires `share_results="numbers"`, `"table"` or `"exact"`.
            local_model: The file of the local model that is evaluated at the end. Defaults to the last update. A
                `BoostingLearner` trains one alone instead.
            ipfs: The API address of a Kubo node to which a public swarm's merged models are published, such as
                "http://127.0.0.1:5001" or "/ip4/127.0.0.1/tcp/5001". Training continues while that node is down.
            max_storage_mb: The size in megabytes that the home should not exceed. The local record of the swarm's
                history then keeps only the newest rounds. By default, there is no limit.
            mdns: Whether to find members on the local network by multicast DNS, after their addresses have changed. The
                local setting `mdns` turns this on too.
            on_message: A function that receives progress messages about tickets and validators. By default, they are logged.
            extensions: Objects that add documents, streams, checks or tasks to the peer (docs/guides/advanced/extensions.md).
            approve: For a home that has joined with a ticket, the function that `join` takes under this name.

        Yields:
            The running peer.

        Raises:
            ConfigError: If an argument or the manifest is invalid, or neither asyncio nor trio is running.
            HomeLocked: If another process is using the home or its key.
            PortInUse: If a listening port is already in use.
            WrongChain: If the chain does not match the manifest.
            NotAMember: If the key is not a member and has no invitation, or its membership ends.
            InvitationRefused: If the invitation is not valid.
            SchemaMismatch: If the learner's tensors do not match the swarm's model.
        """
        options = PeerOptions(
            learner=learner, weight=weight, home=home, listen=listen, invitation=invitation, sync_interval=sync_interval,
            settings=settings, on_step=on_step, content=content, network=network, max_ipfs_peers=max_ipfs_peers,
            announce=announce,
            share_results=share_results, share_local_model=share_local_model, local_model=local_model, ipfs=ipfs,
            max_storage_mb=max_storage_mb, mdns=mdns, extensions=extensions,
        )  # fmt: skip
        async with cls._start(
            replace(MemberSetup.of(options, manifest, on_message), approve=approve), open_member
        ) as peer:
            yield peer

    @classmethod
    def create(
        cls, *, learner: Learner | None, **options: Unpack[CreateKeywords]
    ) -> AbstractAsyncContextManager["SwarmPeer"]:
        """Create a swarm, and take part in it as its founder for the duration of an `async with` block.

        The first call creates the founder's key, the initial model, the blockchain and the contract. The peer then admits
        the holders of a `ticket`. A later call with the same `home` resumes the swarm, also after a crash.

        The arguments from `members` to `draft` become the swarm's signed settings. When you resume, you may omit them,
        but you cannot change them, except to raise `rounds`, which continues from the latest model. For other settings
        or another blockchain, name a new `experiment`.

        Args:
            learner: The model to train, whose current weights become the initial model. With None, the founder only
                follows the swarm, and needs `initial_model`.
            **options: The keyword arguments below, and the options of `open` other than `invitation` and `network`.

        Keyword Args:
            members (int): The number of training members for which the first round waits, including the founder if it
                trains. More can join later. A new swarm requires this argument.
            rounds (int | None): The number of merges after which the swarm stops, or None for a swarm without an end.
                Defaults to 100.
            sync_interval (int): The number of local batches between two merges. Defaults to 20. A function or
                "adaptive", as in `open`, applies only to the founder's own training.
            every (float | timedelta | None): The pause between a merge and the next round's training, in seconds or as
                a `timedelta`. It is rounded up to whole seconds. By default, there is no pause.
            metric (str): The name of the metric that the learner's `evaluate` returns. It decides which model is the
                best (docs/concepts/best-model.md). By default, it follows from the names that `evaluate` returns for the
                initial model, so a bare number needs this argument.
            maximize (bool): Whether higher values of the metric are better. It is needed only if the metric's name does
                not tell, as "loss" and "accuracy" do.
            target (float): The value of the metric at which a member votes to stop. By default, there is no target.
            patience (int): The number of merges without an improvement after which the swarm stops. Defaults to 0,
                which disables early stopping.
            name (str): The swarm's name, of up to 64 characters. Defaults to "swarm".
            purpose (str): The purpose of the training, which the members agree to. Defaults to "Training one model
                together."
            rule (str): The aggregation rule and its parameters, such as "trimmed_mean;beta=0.2"
                (docs/concepts/aggregation.md). Defaults to "weighted_mean", which is federated averaging.
                "weighted_mean;codec=masked" enables secure aggregation.
            codec (str | None): The encoding of updates: "plain", "bf16", "f16", "int8", "int4", "topk" or "sparse".
                Defaults to the codec that the rule names, or else to "int8" with the training method "auto", and to the
                lossless "plain" without it. It is an error if the rule names another codec or uses secure aggregation.
            apply (str): How members resume from a merged model: "replace", "nesterov" or "elastic", with optional
                parameters, as in "nesterov;momentum=0.9". Defaults to "replace".
            leaders (int): The largest number of members that divide a merge among them, from 1 to 16. Each merges one
                slice of the model. Defaults to 16, and is lowered to 1 if the rule needs whole updates.
            colluders (int): The number of dishonest members that the swarm tolerates. Each slice of a merge is computed
                by `colluders` + 1 members. Defaults to 0 for one member, 1 for up to 6, 2 for up to 15, and 3 for more.
            min_updates (int): The smallest number of updates in a merge. Defaults to `colluders` + 1, or to
                `colluders` + 2 with secure aggregation. The default is at least 2, but never more than `members`.
            grace (int): The seconds for which a round that has enough updates still waits for the remaining members.
                By default, a swarm with a round limit waits up to a day for members that are working. Otherwise, the
                default is 60, or with `every` a tenth of that pause, between 5 and 60 seconds.
            public (bool): Whether members may give the merged models to anyone, for example by publishing them on IPFS.
                By default, each member decides for itself.
            epsilon (float): The largest differential privacy budget that each member's training may spend
                (docs/guides/training/privacy.md). By default, each member decides for itself.
            initial_model (str | Path): The safetensors file of the initial model. Defaults to the learner's weights.
                With `start_from` and no learner, it supplies the training method, and any layers that start untrained.
            draft (str | Path | dict): Any other setting (docs/reference/configuration.md), as the path of a draft file
                or as a dict such as `{"timing": {"merge_timeout": 900}}`. The other arguments take precedence over it.
            cofounders (list[str]): The names of other founders. A new swarm exists only once all of them have passed their
                tickets to `join`, and the call waits for that. Admissions and orders then need the signatures of at least
                two founders, and a further contract those of all (docs/guides/operations/membership.md).
            on_ticket (Callable[[str, str], object]): A function that gets each co-founder's name and ticket while the call
                waits. It is required with `cofounders` until the swarm exists.
            validators (bool): Whether the members run the blockchain together, so that the swarm can outlive its
                founder. Defaults to False. It cannot be combined with `rpc`.
            rpc (str | list[str]): The URL of a node of an existing blockchain, or several in order of preference
                (docs/guides/operations/chains.md). Without this and `validators`, the founder runs the embedded chain.
            relay (str | Path | list): The line that `swarmp2p relay` prints, a file that holds it, or a list of up to
                four. With a relay, the founder needs no open port. Defaults to the relays of the last run, if any.
            home (str | Path): The directory for the key, the settings and the models. Defaults to "~/.swarmp2p".
            experiment (str | None): The name of the swarm to run in this home, in up to 40 lowercase letters, digits,
                dots, dashes and underscores. A new name starts another swarm for the same members, who need no new
                tickets. Defaults to the experiment that the home ran last, or to "default" in a new home.
            start_from (str | None): For a new `experiment`, an earlier one whose latest model becomes the initial model,
                or "NAME:best" or "NAME:RELEASE". Its best model, its contributions and the settings that were stated for
                it carry over. If the learner has other classes, tokens or layers, whatever fits is copied. With this
                argument or another blockchain, members follow by themselves once their learners fit
                (docs/guides/operations/move-and-recover.md).
            recover (bool): Whether to continue from the members' newest model if they prove that this home is from an
                older backup. Otherwise, the founder warns and waits for `swarmp2p fleet --recover`.
            listen (str | list[str]): The addresses to listen on. Defaults to those of the last run, or to
                "0.0.0.0:4001" in a new home.
            announce (str | list[str]): The addresses at which members reach the founder, if they differ from `listen`,
                such as "swarm.example.org:4001". Defaults to those of the last run, if any.
            manifest (str | Path): Where to store the swarm's configuration file. Defaults to `swarm.toml` in `home`.

        Returns:
            A context manager that yields the running peer.

        Raises:
            ConfigError: If an argument is invalid or contradicts the stored swarm, or a package is missing.
            HomeLocked: If another peer is using the home.
            PortInUse: If the port is taken.
            SchemaMismatch: If the learner's tensors do not match the swarm's model.

        Example:
            ```python
            async with SwarmPeer.create(home="state", learner=learner, members=3, rounds=20) as peer:
                print(peer.ticket("south"), peer.ticket("east"))
                await peer.run()
            ```
        """
        from swarmp2p.peer.hosting.creating import create_swarm

        require_known_keywords("create", options, CreateKeywords)
        options = anchor_path_arguments(options)
        return cls._host(learner, options, lambda setup: create_swarm(setup, options))

    @classmethod
    def join(
        cls, ticket: str | Path | None = None, *, learner: Learner | None, **options: Unpack[JoinKeywords]
    ) -> AbstractAsyncContextManager["SwarmPeer"]:
        """Join a swarm with a ticket, and take part in it for the duration of an `async with` block.

        The member needs no open port, and runs no code from the founder. It waits for a founder that cannot be reached.
        Calling this again with the same `home` resumes, also after a crash.

        Args:
            ticket: The text that the founder's `ticket` returned, or the `Path` of a file that holds it. A home that
                has joined needs none.
            learner: The model to train. With None, the member joins as an observer, for which no round waits.
            **options: The keyword arguments below, and the options of `open` other than `invitation` and `network`.

        Keyword Args:
            home (str | Path): The directory for the key, the settings and the models. Defaults to "~/.swarmp2p".
            approve (Callable[[Terms], bool]): A function that gets the swarm's `Terms` in a worker thread, and returns
                True to accept them. It is called before the member enrolls in a swarm, and before the member trains for
                more rounds than it has accepted. By default, the member accepts the founder's terms.
            allow_validator (bool): Whether this member takes a validator's seat that the founder offers after it has
                joined, as in a move to `validators=True`. Defaults to False. A seat that it has taken stays.
            experiment (str | None): The name of the founder's swarm to take part in. The member waits until the founder
                has started it. Defaults to the experiment that this home ran last, or in a new home to the one that the
                founder is running.
            manifest (str | Path): Where to store the swarm's configuration file. Defaults to `swarm.toml` in `home`.

        Returns:
            A context manager that yields the running peer.

        Raises:
            ConfigError: If the ticket is used, expired, damaged or for another swarm, or an argument is invalid.
            InvitationRefused: If `approve` has refused the terms.
            SchemaMismatch: If the learner's tensors do not match the swarm's model. The ticket then stays valid.

        Example:
            ```python
            async with SwarmPeer.join(ticket, home="state", learner=learner) as peer:
                async for merged in peer.models():
                    serving.load_state_dict(merged.weights)
            ```
        """
        from swarmp2p.peer.hosting.joining import join_swarm

        require_known_keywords("join", options, JoinKeywords)
        options = anchor_path_arguments(options)
        ticket = anchor_ticket(ticket)
        experiment = options.get("experiment")
        allow_validator = options.get("allow_validator", False)
        return cls._host(learner, options, lambda setup: join_swarm(ticket, setup, experiment, allow_validator))

    @classmethod
    @asynccontextmanager
    async def _host(
        cls, learner: Learner | None, arguments: CreateKeywords | JoinKeywords, start: StartMember
    ) -> AsyncIterator["SwarmPeer"]:
        shared: dict[str, Any] = {
            name: value for name, value in arguments.items() if name in MemberKeywords.__annotations__
        }
        options = PeerOptions(learner=learner, **shared)
        setup = MemberSetup.of(options, arguments.get("manifest"), arguments.get("on_message"))
        setup = replace(setup, approve=cast("JoinKeywords", arguments).get("approve"))
        async with cls._start(setup, start) as peer:
            yield peer

    @classmethod
    @asynccontextmanager
    async def _start(cls, setup: MemberSetup, start: StartMember) -> AsyncIterator["SwarmPeer"]:
        """Start a member and run its peer, under trio or in a thread for asyncio."""
        bridge = bridge_for_running_loop("SwarmPeer")
        setup = replace(setup, options=replace(setup.options, on_step=bridge.wrap_step_hook(setup.options.on_step)))

        with simplify_user_facing_errors():
            async with bridge.run(cls._follow_founder(setup, start)) as peer:
                yield peer

    @classmethod
    @asynccontextmanager
    async def _follow_founder(cls, setup: MemberSetup, start: StartMember) -> AsyncIterator["SwarmPeer"]:
        """Yield one peer for all the swarms to which a member moves. They run in a task, which can close and open them."""
        peer: SwarmPeer | None = None
        has_started = trio.Event()
        is_closing = trio.Event()

        def find_running() -> Participation | None:
            """Return the peer's participation, or None before the first swarm and between two."""
            if peer is None or peer._participation.last_multiaddrs is not None:
                return None
            return peer._participation

        async def prepare_to_restart() -> None:
            if running := find_running():
                await running.save_progress()

        async def close_record() -> None:
            if running := find_running():
                await running.main_loop.recorder.close()

        async def run(member: HostedMember) -> None:
            nonlocal peer
            if peer is None:
                peer = cls(member.context)
            else:
                peer._move_to(member.context)
            async with peer._run(member), trio.open_nursery() as nursery:
                nursery.start_soon(peer._models.keep_saving)
                has_started.set()
                await is_closing.wait()
                nursery.cancel_scope.cancel()

        hooks = PeerHooks(prepare_to_restart=prepare_to_restart, close_record=close_record)
        with closing(hooks.events):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_across_swarms, replace(setup, hooks=hooks), start, run)
                await has_started.wait()
                assert peer is not None
                yield peer
                is_closing.set()
                if find_running() is None:  # The next start may wait for a long time.
                    nursery.cancel_scope.cancel()

    @classmethod
    @asynccontextmanager
    async def _run_member(cls, member: HostedMember) -> AsyncIterator["SwarmPeer"]:
        with closing(member.context.hooks.events):
            async with cls(member.context)._run(member) as peer:
                yield peer

    @classmethod
    @asynccontextmanager
    async def running(cls, context: Context) -> AsyncIterator["SwarmPeer"]:
        """Run a peer on an already opened chain connection, network and content store for the duration of an `async
        with` block. This requires trio, in which those layers run.

        Args:
            context: The peer's shared state. `open` creates it from a manifest, and `open_on` from a custom chain and
                network.

        Yields:
            The running peer.
        """
        with closing(context.hooks.events):
            async with cls(context)._run(None) as peer:
                yield peer

    @asynccontextmanager
    async def _run(self, member: HostedMember | None) -> AsyncIterator["SwarmPeer"]:
        participation = self._participation
        if member is not None and member.membership is not None:
            member.membership.orders.vote_with(lambda kind, target, arg: self.propose(kind, target=target, arg=arg))
        async with participation.run(member):
            yield self
            await self._prepare_to_close()

    async def _prepare_to_close(self) -> None:
        """Finish what must not be cancelled. The blocking peer and the asyncio bridge call this before they cancel."""
        await self._participation.prepare_to_close()

    def ticket(self, name: str, **options: Unpack[TicketKeywords]) -> str:
        """Return the ticket with which one member can `join`. It is a secret until it has been used.

        The same name gives the same ticket, so a script can be run again. One that has expired unused is replaced.

        Args:
            name: A name for the member, of up to 40 letters, digits, underscores, dots and dashes.
            **options: `seat` says whether the member runs a validator. With `validators=True`, the first three do.
                `max_weight` (no limit) limits its weight, `days` (365) a membership without a seat, and `ticket_days`
                (30) the time to join. `renew=True` withdraws an unused ticket and issues another. In a swarm without an
                end, a membership is renewed automatically unless you pass `days`.

        Returns:
            One line of text with the founder's key and addresses.

        Raises:
            ConfigError: If this peer is not the founder's, or an argument is invalid or contradicts the earlier ticket.
        """
        require_known_keywords("ticket", options, TicketKeywords)
        return self._format_ticket(self._require_host("ticket").issue(name, **options))

    def replace(self, name: str, **options: Unpack[TicketKeywords]) -> str:
        """Revoke a member whose key is lost, retire its seat, and return a new ticket with its name.

        Each call revokes the name's present key or ticket. Afterward, `ticket(name)` returns the new ticket too.

        Args:
            name: The name on the member's ticket.
            **options: The limits of `ticket`. They default to those of the old one.

        Returns:
            The ticket, which must be used with a new home directory.

        Raises:
            ConfigError: If this peer is not the founder's, no ticket has that name, or an argument is invalid.
        """
        require_known_keywords("replace", options, TicketKeywords)
        return self._format_ticket(self._require_host("replace").replace(name, **options))

    def device_ticket(self, name: str, *, max_weight: int | None = None, days: float | None = None) -> str:
        """Return the ticket with which one light device can `check_in` and train. The swarm needs a `Gateway`.

        The same name gives the same ticket, until `revoke` is called with it.

        Args:
            name: A name for the device, of up to 40 letters, digits, underscores, dots and dashes.
            max_weight: The most rows that the device counts for. The default is 1,000.
            days: The number of days from its first check-in for which it may take part. By default, there is no end.

        Returns:
            One line of text, which is a secret until it has been used. That must happen within a year.
        """
        records = self._require_host("device_ticket")
        return self._format_device_ticket(records.issue_for_device(name, trains=True, max_weight=max_weight, days=days))

    def reader_ticket(self, name: str, *, days: float | None = None) -> str:
        """Return the ticket with which one reader can `check_in` to download merged models and releases, in any swarm.

        Args:
            name: A name for the reader, with which `revoke` ends its access.
            days: The number of days from its first download for which it has access. By default, there is no end.

        Returns:
            One line of text, which is a secret until it has been used. That must happen within a year.
        """
        return self._format_device_ticket(
            self._require_host("reader_ticket").issue_for_device(name, trains=False, days=days)
        )

    def _format_device_ticket(self, ticket: DeviceTicket) -> str:
        ctx = self._ctx
        return format_device_ticket(ticket, ctx.manifest.name, ctx.site.key, self.multiaddrs, ctx.site.home.path)

    def _format_ticket(self, issued: IssuedInvitationTicket) -> str:
        ctx = self._ctx
        return format_ticket(issued, ctx.manifest.name, ctx.site.key, self.multiaddrs, ctx.site.home.path)

    def members(self) -> list[MemberInfo]:
        """List the members with their names, states, expiry and last round, and at the founder, the unused tickets too.

        Returns:
            The founder, and then the others by name. Revoked keys stay in the list.
        """
        ctx = self._ctx
        records = self._founder_records
        tickets = {} if records is None else records.tickets.all()
        hosted = self._participation.hosted
        has_validators = hosted is not None and bool(hosted.description.settings.genesis)
        now = ctx.clock.read_in_any_thread()
        return list_members(
            ctx.site.roster.current, ctx.manifest, ctx.view, now, tickets, has_validators=has_validators
        )

    def orders(self) -> list[Order]:
        """List the founder's orders, each with its state and what it still waits for.

        Returns:
            The revocations, the renewals, and then the other orders, oldest first.
        """
        ctx = self._ctx
        connected = {ctx.store.me, *map(parse_address, self.status().connected)}
        return list_orders(ctx.site.roster.current, ctx.manifest, ctx.summarize(), connected)

    def revoke(self, name: str) -> Order:
        """Make the members refuse a ticket and its holder for good, and vote to expel it. Only a founder can call this.

        The call returns at once. The order is stored, and the members pass it on to each other. With co-founders, any of
        them can call this, and the order waits until enough have done the same or have passed its `proposal` to `sign`.

        Args:
            name: The name on the member's ticket.

        Returns:
            The order's present state. `orders` shows its progress.
        """
        self._require_founder("revoke").revoke([name])
        return find_order(self.orders(), "revoke", name)

    def extend_memberships(self, days: float) -> Order:
        """Renew the present members' memberships. Only a founder can call this, and it works as `revoke` does.

        A member that is off renews when it returns, even after its expiry.

        Args:
            days: The number of days from now for which every membership should last at least.

        Returns:
            The order's present state.
        """
        self._require_founder("extend_memberships").extend(days)
        ctx = self._ctx
        return describe_renewals(ctx.site.roster.current, ctx.manifest, ctx.summarize())

    def stop_swarm(self) -> Order:
        """Make the members vote to end the training. Only a founder can call this, and it works as `revoke` does.

        Returns:
            The order's present state.
        """
        self._require_founder("stop_swarm").stop(self._ctx.manifest.contract)
        return self.orders()[-1]

    def roll_back(self, to: str | None = None) -> Order:
        """Make the members continue from an earlier model. Only a founder can call this, as with `revoke`.

        A release or the last good model also becomes the best model, and a release counts as the newest one again.

        Args:
            to: The name of a release, "best", or "good" for the last good model, which members keep if the best one
                collapses for them. By default, it is "good" if at least half of the members have one, and else "best".

        Returns:
            The order's present state.

        Raises:
            ConfigError: If the latest model is the best one, the swarm has stopped, or no such release fits its model.
            ContentUnavailable: If the founder does not hold that model.
        """
        ctx = self._ctx
        model_orders.roll_back(self._require_founder("roll_back"), ctx.manifest, ctx.view, to)
        return self.orders()[-1]

    @runs_in_peer_thread
    async def release(self, name: str, which: str | CID | None = None) -> ReleaseInfo:
        """Give a merged model a name, under which all members keep it. Only a founder can call this, as with `revoke`.

        Args:
            name: The name, in up to 40 lowercase letters, digits, dots, dashes and underscores. It never changes its model.
            which: "best", "latest", an earlier release, or the CID of the model that `models` has yielded last. By
                default, it is the same model as in `load_weights`.

        Returns:
            The release.

        Raises:
            ConfigError: If the name is invalid, or stands for another model.
            ContentUnavailable: If the founder does not hold that model.
        """
        records, ctx = self._require_founder("release"), self._ctx
        held = await self._models.find_held(which)
        fact = await trio.to_thread.run_sync(model_orders.release_model, records, ctx.manifest, name, which, held)
        return describe_release(fact, records.roster.current, ctx.manifest)

    def releases(self) -> list[ReleaseInfo]:
        """List the releases that this member knows.

        Returns:
            The releases, with the newest one last.
        """
        return list_releases(self._ctx.site.roster.current, self._ctx.manifest)

    def delete_experiment(self, name: str) -> Order:
        """Make all members delete an earlier experiment, with its models, releases and IPFS pins. It works as `revoke` does.

        Args:
            name: The experiment's name. A first one without a name is "default".

        Returns:
            The order's present state, which says who has confirmed it and what remains.

        Raises:
            ConfigError: If the swarm is running that experiment, or has had none of that name.
        """
        model_orders.delete_experiment(self._require_founder("delete_experiment"), self._ctx.manifest, name)
        return find_order(self.orders(), "delete", name)

    def limit_weight(self, name: str, max_weight: int | None) -> Order:
        """Raise or lower the limit on a member's weight. A larger weight then counts as the limit. It works as `revoke` does.

        Args:
            name: The name on the member's ticket, which need not have been used.
            max_weight: The new limit, or None for none.

        Returns:
            The order's present state.
        """
        self._require_founder("limit_weight").limit_weight(name, max_weight)
        return find_order(self.orders(), "limit", name)

    def continue_swarm(self, rounds: int | None = None) -> Order:
        """Make the members continue a stopped swarm. Only a founder can call this.

        One that has reached its limit continues from its latest model, and one that stopped early from its best one.
        The members' peers must run for that. Call `run` or `rounds` again to follow the new rounds.

        Args:
            rounds: The number of further merges. By default, the swarm runs until its present limit.

        Returns:
            The order's present state.

        Raises:
            ConfigError: If the swarm has not stopped, or it has reached its limit and `rounds` is None.
        """
        self._require_founder("continue_swarm").continue_for(self._ctx.manifest.contract, self._ctx.view, rounds)
        return self.orders()[-1]

    @property
    def _founder_records(self) -> FounderRecords | None:
        membership = self._participation.membership
        return None if membership is None else membership.records

    def _require_founder(self, method: str) -> FounderRecords:
        if self._founder_records is None:
            raise ConfigError(
                f"Only a swarm's founder can call {method}().", "Call it on the peer whose home create() has prepared."
            )
        return self._founder_records

    def _require_host(self, method: str) -> FounderRecords:
        records = self._require_founder(method)
        if records.key.address != records.roster.founder:
            raise ConfigError(
                f"Only the founder that answers the tickets can call {method}().",
                "Call it on the peer whose home create() has prepared, and sign the admission here.",
            )
        return records

    async def run(self, on_round: Callable[[Round], object] | None = None) -> Result:
        """Wait until the swarm stops. The learner then holds the model that `load_weights` returns by default.

        Args:
            on_round: A function that is called with each merged round.

        Returns:
            The final result of the swarm.
        """
        async for round_ in self.rounds():
            if on_round is not None:
                on_round(round_)
        return self.result

    def rounds(self) -> AsyncIterator[Round]:
        """Iterate over the completed rounds as this peer loads their merged models.

        The iteration ends when the swarm has stopped and no member needs this peer any more
        (docs/reference/protocol.md, section 9). A peer that stays open takes part again if the members reopen the
        swarm. Call this method again in that case.

        Any number of loops can run at once. Each gets all rounds from its start on, and also any earlier rounds that no
        loop has received. No round is lost before the first loop or between two loops.

        A return to an earlier model is no round, not even for a peer that starts from that model.

        Returns:
            An async iterator that yields each round once.
        """
        if self._participation.expects_reopening():
            self._rounds.resume()
        return CompletedRoundIterator(self._rounds, self._wait_for_event)

    async def _wait_for_event(self, event: trio.Event) -> None:
        if (bridge := bridge_for_caller(self)) is None:
            await event.wait()
        elif not (bridge.is_closed and event.is_set()):  # The rounds of a closed peer can still be read.
            await bridge.call(event.wait)

    @runs_in_peer_thread
    async def wait_for_round(self, after: int) -> None:
        """Wait until this peer has loaded the merged model of a later round, or the swarm has stopped.

        Args:
            after: The round number that the loaded model's round must exceed.
        """
        while not self._participation.is_over():
            if self._ctx.experiment.origin.earlier_rounds + self._participation.last_round > after:
                return
            await self._ctx.wait_for_change()

    def events(self) -> trio.MemoryReceiveChannel[Event]:
        """Subscribe to the peer's events, for example to feed a dashboard.

        Returns:
            A channel that receives all events from now on. A reader that falls behind loses the oldest ones. Under
            asyncio, it is an object with the same methods, whose coroutines wait in asyncio.
        """
        if bridge := bridge_for_caller(self):
            return cast("trio.MemoryReceiveChannel[Event]", bridge.events.subscribe())
        return self._ctx.hooks.events.subscribe()

    @property
    def context(self) -> Context:
        """The peer's shared state, for library components that run alongside a peer in its trio event loop."""
        return self._ctx

    @property
    def head(self) -> CID:
        """The CID of the latest merged model, or of the initial model if there is none."""
        return self._models.cid(self._models.current("latest"))

    @property
    def best(self) -> CID:
        """The CID of the best merged model according to the members' validation reports, or of the latest one if too
        few members validate. `Result.is_best_judged` tells which.
        """
        return self._models.cid(self._models.current("best"))

    @property
    def address(self) -> str:
        """The Ethereum address of the key with which this peer runs (its node key).

        This is also the address of the member's owner, unless a separate owner account has registered the node key.
        """
        return f"0x{self._ctx.store.me.hex()}"

    @property
    def multiaddrs(self) -> tuple[str, ...]:
        """The multiaddresses at which other nodes can reach this peer, each ending in `/p2p/<PeerID>`."""
        if bridge := bridge_for_caller(self):
            return bridge.snapshot.multiaddrs
        return self._participation.last_multiaddrs or tuple(self._ctx.host.multiaddrs())

    @property
    def result(self) -> Result:
        """The final result of the swarm.

        Raises:
            SwarmError: If the swarm has not stopped yet.
        """
        if self._ctx.view.phase is not Phase.STOPPED:
            raise SwarmError(
                "The swarm has not stopped yet.", "Read `result` only after the loop over rounds() has finished."
            )
        return self._participation.result()

    def status(self) -> Status:
        """Report what this peer is doing and which members the round is waiting for.

        Returns:
            A snapshot of the peer's current state.
        """
        if bridge := bridge_for_caller(self):
            return bridge.snapshot.status
        ctx = self._ctx
        status = self._participation.status()
        return replace(
            status,
            round=ctx.experiment.origin.earlier_rounds + status.round,
            merged_rounds=ctx.experiment.total_merges(status.merged_rounds),
            max_rounds=ctx.experiment.total_merges(status.max_rounds),
        )

    def proposals(self) -> dict[str, Ballot | Invitation | Decision]:
        """List the pending proposals: ballots (proposed governance decisions) and invitations that await signatures or
        execution. A founder also gets each `Decision` that waits for more founders' signatures.

        Returns:
            The proposals by ID.
        """
        if bridge := bridge_for_caller(self):
            return dict(bridge.snapshot.proposals)
        ctx = self._ctx
        is_founder = ctx.store.me in ctx.manifest.founders
        decisions = list_open_decisions(ctx.site.roster.current, ctx.manifest, ctx.view) if is_founder else []
        return {**self._participation.main_loop.proposals.pending, **{decision.id: decision for decision in decisions}}

    @property
    def _signer(self) -> ProposalSigner:
        return ProposalSigner(self._ctx, self._participation.main_loop.proposals)

    @runs_in_peer_thread
    async def propose(
        self, kind: VoteKind, *, target: Address | str = NO_ADDRESS, arg: int = 0, days: float = 7.0
    ) -> Ballot:
        """Sign a ballot (a proposed governance decision, such as expelling a member) and send it to the other members.
        It is executed as soon as enough of them have signed it.

        If the same decision is already pending, that ballot is signed instead of creating a competing one.

        Args:
            kind: The kind of vote.
            target: The address of the member to expel.
            arg: For `ROLLBACK`, the round whose model becomes the global model again, or 0 for the initial model. For
                `REOPEN`, the new maximum number of rounds.
            days: The maximum number of days that the ballot stays open, capped at 60. The deadline is rounded down.

        Returns:
            The signed ballot.

        Raises:
            BallotRefused: If the swarm could not execute the decision, or this peer lacks a model that a rollback
                needs.
            ConfigError: If `kind` or `target` is invalid, or this peer's key belongs to a separate owner account, which
                must vote instead.
        """
        return await self._signer.propose(kind, target, arg, days)

    @runs_in_peer_thread
    async def invite(self, invitee: Address | str, *, max_weight: int, days: float = 365.0) -> Invitation:
        """Sign an invitation and send it to the other members for their signatures.

        Once `proposals()` shows enough signatures, write the invitation to a file with `Invitation.save` and send it to
        the invitee.

        Args:
            invitee: The invitee's address, as printed by `swarmp2p key show`.
            max_weight: The largest aggregation weight that the invitee may declare.
            days: The number of days from now for which the membership is authorized.

        Returns:
            The invitation with this member's signature.

        Raises:
            ConfigError: If `invitee` is not an address, or this peer's key belongs to a separate owner account, which
                must invite instead.
        """
        return await self._signer.invite(invitee, max_weight, days)

    @runs_in_peer_thread
    async def sign(self, id_: str) -> Ballot | Invitation | Decision:
        """Add this member's signature to a pending proposal: an invitation, a ballot (a proposed governance
        decision) or another founder's decision.

        Args:
            id_: The ID of the proposal, as listed by `proposals()`.

        Returns:
            The proposal with all known signatures.

        Raises:
            ConfigError: If no proposal has this ID, or this peer's key belongs to a separate owner account, which must
                sign instead.
        """
        if not id_.startswith(DECISION_ID_PREFIX):
            return await self._signer.sign(id_)
        site = self._ctx.site
        decision = find_decision(site.roster.current, self._ctx.manifest, id_, site.key.address)
        await trio.to_thread.run_sync(site.roster.endorse, decision.entries, site.key)
        return replace(decision, signers=(*sorted({*decision.signers, site.key.address}),))

    @runs_in_peer_thread
    async def leave(self) -> None:
        """End this peer's membership in the swarm.

        An update that was already submitted stays in its round. A loop over `rounds()` then ends with `NotAMember`.
        A peer with a validator hands over its seat while it closes.

        Raises:
            ConfigError: If this peer's key belongs to a separate owner account, which must leave instead, or the
                swarm's blockchain would stop without this peer.
        """
        self._signer.require_owner("leave")
        if (hosted := self._participation.hosted) is not None:
            await hosted.require_chain_survives_leaving()
        await self._ctx.contract.leave()
        self._ctx.contract.look()

    @runs_in_peer_thread
    async def fetch(self, wanted: str | CID, multiaddr: str, path: str | Path) -> Path:
        """Download a file from an IPFS node over Bitswap.

        Args:
            wanted: The file's CID, which must use the swarm's CID profile (docs/guides/results/export-and-publish.md).
            multiaddr: The node's address as printed by `ipfs id`, including `/p2p/<PeerID>`.
            path: The destination file, which is replaced atomically.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If the CID or the address is invalid, this peer's network connects to members only, or `path`
                is not writable or holds a key or a manifest.
            PeerUnreachable: If the node cannot be reached.
            ContentUnavailable: If the node does not have the file.
            ContentCorrupt: If the CID uses a different profile.
            QuotaExceeded: If there is not enough disk space.
        """
        fetch, content = self._ctx.fetch_from_ipfs, self._ctx.content
        if fetch is None:
            raise ConfigError(
                "This peer cannot fetch files from IPFS nodes, because its network layer connects only to swarm members.",
                "Open the peer with the default libp2p network layer.",
            )
        destination = require_safe_output_path(Path(path))
        digest = await fetch(wanted, multiaddr)
        await trio.to_thread.run_sync(content.export, digest, destination)
        return destination

    async def export(self, path: str | Path, which: str | None = None) -> Path:
        """Write a merged model to a safetensors file. If this member lacks the model, wait for it.

        The file has the model's CID, unless the swarm's merge rule stores its own state, such as server momentum, as
        tensors in models. Those tensors are left out. The CID also differs if the model has tied tensors, which the
        swarm stores once and the file has under all their names.

        The file has no personal layers. If this member has any, it lists them as missing, and then has another CID too.

        Args:
            path: The destination file, which is replaced atomically.
            which: "best", "latest", "release" for the newest release, or a release's name. By default, the same model
                as in `load_weights`.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If `which` is invalid, or `path` is not writable or holds a key or a manifest.
            ContentUnavailable: If the swarm has stopped, and no member provides a model that this one lacks.
        """
        if self._bridge is not None and self._bridge.is_closed:
            return await asyncio.to_thread(self.export_held, path, which)
        return await self._fetch_and_export(path, which)

    @runs_in_peer_thread
    async def _fetch_and_export(self, path: str | Path, which: str | None) -> Path:
        destination = validate_model_output_path(path)
        model = await self._models.wait_for_selected(which)
        await trio.to_thread.run_sync(self._models.export, destination, model)
        return destination

    def export_held(self, path: str | Path, which: str | None = None) -> Path:
        """Write a locally stored model to a safetensors file. This call blocks, and works after the peer is closed.

        Args:
            path: The destination file, which is replaced atomically.
            which: "best", "latest", "release" for the newest release, or a release's name. By default, the same model
                as in `load_weights`.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If `which` is invalid, or `path` is not writable or holds a key or a manifest.
            ContentUnavailable: If the model is not stored locally.
        """
        return self._models.export(validate_model_output_path(path), self._models.select(which)).path

    def models(
        self, which: str | None = None, *, framework: ArrayFramework | None = None
    ) -> AsyncIterator[MergedModel]:
        """Iterate over the current merged model and each later one, also on a member that does not train.

        A slow reader gets the newest model next, and never holds up a round. The iteration ends when that of `rounds`
        does.

        Args:
            which: "latest" for every merged model, "best" for those that the members found to be an improvement,
                "release" for each newest release, or a release's name for that one alone. The default is "latest", but
                like "best", it leaves out the first models of an experiment in which layers start untrained.
            framework: "numpy" or "torch". The default is the learner's kind of array, or else as in `load_weights`.

        Returns:
            An async iterator of models with their weights, which the caller may keep and change.

        Raises:
            ConfigError: If an argument is invalid.
            ContentUnavailable: During iteration, if the swarm has stopped and no member provides the model.
        """
        require_array_framework(framework)
        read = partial(self._models.read, framework)
        return self._adapt_iterator(ModelIterator(self._models, which, read))

    def watch_best(self, path: str | Path) -> AsyncIterator[BestModel]:
        """Iterate over the current best merged model and each later improvement.

        This suits programs that serve predictions while the swarm keeps training. The iteration ends when that of
        `rounds` does.

        Args:
            path: The safetensors file to which each model is written, as by `export`, before it is yielded.

        Returns:
            An async iterator that yields a description of each model that was written.

        Raises:
            ConfigError: If `path` is not writable, or it holds a key or a manifest.
            ContentUnavailable: During iteration, if the swarm has stopped and no member provides the model.
        """
        return self._watch(path, "best")

    def _watch(self, path: str | Path, which: str | None) -> AsyncIterator[BestModel]:
        export = partial(self._models.export, validate_model_output_path(path))
        return self._adapt_iterator(ModelIterator(self._models, which, export))

    def _adapt_iterator[ItemT](self, models: AsyncIterator[ItemT]) -> AsyncIterator[ItemT]:
        """Make an iterator that waits in trio usable from the caller's event loop."""
        bridge = bridge_for_caller(self)
        return models if bridge is None else BridgedIterator(bridge, models)
