"""Signing, sending, requesting and receiving claims, attestations and objections (docs/reference/protocol.md, section 7)."""

import logging
import random
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence

import trio

from swarmp2p import timeouts
from swarmp2p.common.caches import evict_oldest
from swarmp2p.common.home import EQUIVOCATION_EVIDENCE_FOLDER
from swarmp2p.common.identity import keccak256, recover_address
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.actions import Announce, Sign, Sync
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import MessageRefused, PeerUnreachable
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.messages import Attestation, Claim, Hint, RoundMessage, Signed
from swarmp2p.core.model_slices import chunk_range_of_slice
from swarmp2p.core.types import NO_DIGEST, Address, Digest
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, slice_digest
from swarmp2p.dataplane.network.interface import Stream
from swarmp2p.dataplane.network.messages import (
    ROUND_MESSAGE_SYNC_PROTOCOL_ID,
    SignedRoundMessage,
    decode_round_message_or_notification,
    encode_change_notification,
    encode_signed_round_message,
    receive_round_messages_request,
    receive_round_messages_response,
    send_round_messages_request,
    send_round_messages_response,
)
from swarmp2p.money.misconduct_proofs import save_proof_if_equivocating
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import ROUND_MESSAGES_GOSSIP_TOPIC, MessageDelivery
from swarmp2p.peer.state.peer_state import PeerState, record_fact

_log = logging.getLogger(__name__)

MAX_FUTURE_ROUND_MESSAGES = 1024
"""The number of messages that are buffered for a round that this peer has not yet seen sealed."""
MAX_CACHED_CHUNK_HASH_LISTS = 64
"""The maximum number of leaf lists that are kept from claims.

A round has at most 16 slices, and each has a single digest if all members are honest.
"""
ATTESTATION_PRIORITY_RECIPIENT_COUNT = 2
"""The number of members, from the start of the worker order, that get an attestation before all others do."""
MEMBERS_QUERIED_PER_MESSAGE_SYNC = 2
"""The number of members that a sparse swarm's peer asks after a restart. Nearly every member has all messages."""
ROUND_STEP_BY_MESSAGE_TYPE = {"Claim": "claim", "Attestation": "attest", "Objection": "object"}
"""The name of the round step in which each type of message is signed."""


class RoundMessageInbox:
    """The receiver that records members' signed messages about a round in the peer's local state.

    Args:
        peer: The peer's state.
        journal: The journal of the messages that this peer has signed, including in earlier runs.
        has_leaf_list: A function that returns whether the leaf list (the chunk hashes) of a model update is stored
            locally.
        poll_chain: A function that triggers a poll of the chain, called when it has probably changed.
        record_contradiction: A function that saves a proof if a message contradicts an earlier one from its signer, and
            returns whether it does.
    """

    def __init__(
        self,
        peer: PeerState,
        journal: CrashRecoveryJournal,
        has_leaf_list: Callable[[Digest], bool],
        poll_chain: Callable[[], None],
        record_contradiction: Callable[[RoundMergeState, Signed], bool],
    ) -> None:
        self._peer = peer
        self._journal = journal
        self._has_leaf_list = has_leaf_list
        self._poll_chain = poll_chain
        self._record_contradiction = record_contradiction
        self._early_messages: OrderedDict[Signed, None] = OrderedDict()
        self._restored_round: RoundMergeState | None = None
        """The round for which this peer's own messages have been restored from the journal."""
        self._proven_signers: dict[Digest, set[Address]] = {}
        """The signers whose contradiction is already saved, by the round's inputs. They are not checked again."""

    def receive(self, message: Signed, leaf_list: bytes = b"") -> None:
        """Record a member's message about a round, after its signature has been verified. If it is a claim (an
        announcement of a merged model slice), `leaf_list` holds that slice's chunk hashes.
        """
        body, current = message.body, self._peer.store.round
        if isinstance(body, Claim) and leaf_list:
            self._store_leaf_list(body, leaf_list)
        if current is not None and (current.round, current.inputs) == (body.round, body.inputs):
            if not current.is_valid_for_round(body):
                return
            record_fact(self._peer, message)
            self._check_for_contradiction(current, message)
        elif body.round >= self._peer.view.round:
            self._early_messages[message] = None
            self._poll_chain()  # The round appears to have been sealed.
            evict_oldest(self._early_messages, MAX_FUTURE_ROUND_MESSAGES)

    def _store_leaf_list(self, claim: Claim, leaf_list: bytes) -> None:
        """Cache the chunk hashes that came with a claim (a member's announcement of a merged model slice), so that the
        slice can be assembled at once. If the cache is full, they are fetched later instead.
        """
        current = self._peer.store.round
        if (
            current is None
            or not current.is_valid_for_round(claim)
            or len(current.slice_lists) >= MAX_CACHED_CHUNK_HASH_LISTS
        ):
            return
        chunks = chunk_range_of_slice(claim.slice, current.k, self._peer.config.chunks)
        if len(leaf_list) == HASH_SIZE * len(chunks) and slice_digest(leaf_list) == claim.digest:
            peer_action_outcomes.record_model_slice_chunk_hashes(current, claim.digest, leaf_list)

    def _check_for_contradiction(self, current: RoundMergeState, message: Signed) -> None:
        inputs, signer = message.body.inputs, message.signer
        proven = self._proven_signers.get(inputs, set())
        if signer not in proven and self._record_contradiction(current, message):
            self._proven_signers = {inputs: {signer, *proven}}

    def catch_up(self) -> bool:
        """Process the messages that arrived before this peer saw the round sealed (closed to further model updates),
        and its own messages from an earlier run.

        Also record the updates whose chunk hashes (leaf lists) are stored locally.

        Returns:
            Whether there were any such messages.
        """
        current = self._peer.store.round
        if current is None:
            return False
        for member in current.members:
            if member.index not in current.leaf_lists and self._has_leaf_list(member.digest):
                peer_action_outcomes.record_update_chunk_hashes(current, member.index)
        own_messages: Sequence[tuple[RoundMessage, bytes]] = ()
        if self._restored_round is not current:
            self._restored_round = current
            own_messages = self._journal.messages(current.round, current.inputs)
            for body, signature in own_messages:
                peer_action_outcomes.record_own_message(current, Signed(body, self._peer.store.me, signature))
        early, self._early_messages = self._early_messages, OrderedDict()
        for message in early:
            self.receive(message)
        return bool(own_messages or early)

    def messages_for_round(self, round_: int) -> list[Signed]:
        """Return all messages that this peer has for a round."""
        current = self._peer.store.round
        return current.messages() if current is not None and current.round == round_ else []


class RoundMessenger:
    """The handlers that sign and send this member's messages about a round's merge, and request those of other members.

    `on_update_announced` receives the author and the hint of each update that is about to be submitted.
    """

    def __init__(
        self, context: Context, delivery: MessageDelivery, on_update_announced: Callable[[Address, Hint], None]
    ) -> None:
        self._on_update_announced = on_update_announced
        self._ctx = context
        self._delivery = delivery
        self._count_at_last_sync = 0
        self.inbox = RoundMessageInbox(
            context, context.site.home.journal, self._has_leaf_list, context.contract.look, self._record_contradiction
        )

    def _has_leaf_list(self, digest: Digest) -> bool:
        return self._ctx.content.leaf_list(digest) is not None

    def _record_contradiction(self, current: RoundMergeState, message: Signed) -> bool:
        if (
            save_proof_if_equivocating(current, message, self._ctx.site.home.path / EQUIVOCATION_EVIDENCE_FOLDER)
            is None
        ):
            return False
        self._ctx.emit("contradiction", message.body.round, signer=f"0x{message.signer.hex()}")
        return True

    # Outgoing

    async def sign(self, action: Sign) -> None:
        """Sign a message and send it. The signature is written to the journal before it leaves the process."""
        ctx, body = self._ctx, action.body
        if not ctx.site.home.journal.may_sign(body.round):
            _log.warning("This member signs nothing in the current round, because its journal was damaged")
            await trio.sleep_forever()
        ctx.report_step(ROUND_STEP_BY_MESSAGE_TYPE[type(body).__name__], body.round)
        signature = ctx.site.key.sign(signing_digest(body, ctx.domain, keccak256))
        await trio.to_thread.run_sync(ctx.site.home.journal.record_signature, body, signature)
        message = Signed(body, ctx.site.key.address, signature)
        if ctx.store.round is not None:
            peer_action_outcomes.record_own_message(ctx.store.round, message)
        self._send(message, self._finalizers() if isinstance(body, Attestation) else ())

    async def announce(self, action: Announce) -> None:
        """Resend this member's messages to the members that may not have them."""
        current = self._ctx.store.round
        if current is not None and current.round == action.round:
            for message in list(current.signed.get(self._ctx.store.me, {}).values()):
                self._send(message)

    def _send(self, message: Signed, priority_recipients: Collection[Address] = ()) -> None:
        """Send a message to all members that lack it. With `priority_recipients`, the rest get it on the next send."""
        current, leaf_list = self._ctx.store.round, b""
        if isinstance(message.body, Claim) and current is not None:
            leaf_list = current.slice_lists.get(message.body.digest, b"")
        self._delivery.send(
            ROUND_MESSAGES_GOSSIP_TOPIC,
            encode_signed_round_message(message.body, message.signature, leaf_list),
            priority_recipients,
        )

    def _finalizers(self) -> set[Address]:
        """Return the member that will submit the round's merged model to the contract, and its backup. No one else
        urgently needs the members' signatures on that model (attestations).
        """
        return {*self._ctx.plan.addresses(self._ctx.plan.worker_order()[:ATTESTATION_PRIORITY_RECIPIENT_COUNT])} - {
            self._ctx.store.me
        }

    def notify_chain_changed(self, round_: int) -> None:
        """Prompt all members to poll the chain, because a transaction of this peer has changed it."""
        self._ctx.contract.look()
        if not self._ctx.contract.notices_at_once:
            self._delivery.send_transient(ROUND_MESSAGES_GOSSIP_TOPIC, encode_change_notification(Hint(round_)))

    # Incoming

    async def run(self) -> None:
        """Receive other members' messages and answer their sync requests until cancelled."""

        async def answer_sync(stream: Stream, _: Address) -> None:
            with trio.move_on_after(timeouts.allow_for_queues(timeouts.SYNC)):
                messages = self.inbox.messages_for_round(await receive_round_messages_request(stream))
                await send_round_messages_response(
                    stream, [SignedRoundMessage(message.body, message.signature) for message in messages]
                )
            await stream.aclose()

        self._ctx.host.handle(ROUND_MESSAGE_SYNC_PROTOCOL_ID, answer_sync)
        await self._delivery.subscribe(ROUND_MESSAGES_GOSSIP_TOPIC, self._is_valid, self._on_message)

    def _on_message(self, author: Address, data: bytes) -> None:
        message = decode_round_message_or_notification(data)
        if not isinstance(message, Hint):
            self.inbox.receive(Signed(message.body, author, message.signature), message.leaves)
        elif message.digest == NO_DIGEST:
            self._ctx.contract.look()
        else:
            self._on_update_announced(author, message)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        """Return whether a message is well formed, current, and sent and signed by a member."""
        try:
            message = decode_round_message_or_notification(data)
        except MessageRefused as refusal:
            _log.info("Rejected an invalid message from member 0x%s: %s", author.hex(), refusal)
            return False
        member, view = self._ctx.view.member(author), self._ctx.view
        if member is None or not member.status.enrolled:
            return False
        if isinstance(message, Hint):
            return message.round == view.round or (message.round > view.round and message.digest == NO_DIGEST)
        in_time = view.round <= message.body.round <= view.round + 1
        return in_time and self._signer(message.body, message.signature) == author

    def _signer(self, body: RoundMessage, signature: bytes) -> Address | None:
        return recover_address(signing_digest(body, self._ctx.domain, keccak256), signature)

    async def sync(self, action: Sync) -> None:
        """Request this round's messages from the connected members.

        In a sparse swarm, a repeated request goes to one random member, and only while no new messages arrive.
        """
        sources = sorted(self._ctx.host.connected())
        if self._ctx.is_sparse_swarm:
            previous = self._count_at_last_sync
            self._count_at_last_sync = len(self.inbox.messages_for_round(action.round))
            if action.attempt and self._count_at_last_sync != previous:
                return
            sources = random.SystemRandom().sample(
                sources, min(len(sources), 1 if action.attempt else MEMBERS_QUERIED_PER_MESSAGE_SYNC)
            )
        async with trio.open_nursery() as nursery:
            for address in sources:
                nursery.start_soon(self._sync_with, address, action.round)

    async def _sync_with(self, address: Address, round_: int) -> None:
        try:
            with trio.move_on_after(timeouts.allow_for_queues(timeouts.SYNC)):
                stream = await self._ctx.host.open_stream(address, ROUND_MESSAGE_SYNC_PROTOCOL_ID)
                try:
                    await send_round_messages_request(stream, round_)
                    known = {(message.body, message.signature) for message in self.inbox.messages_for_round(round_)}
                    for body, signature, _ in await receive_round_messages_response(stream):
                        signer = None if (body, signature) in known else self._signer(body, signature)
                        if signer is not None and self._ctx.view.member(signer) is not None:
                            self.inbox.receive(Signed(body, signer, signature))
                finally:
                    await stream.aclose()
        except (trio.BrokenResourceError, trio.ClosedResourceError, MessageRefused, PeerUnreachable) as error:
            _log.info("Could not fetch this round's messages from member 0x%s: %s", address.hex(), error)
        except Exception as error:  # Whatever bytes a peer sends, they must break only this exchange.
            _log.warning("Could not fetch this round's messages from %s: %r", self._ctx.name_of(address), error)
