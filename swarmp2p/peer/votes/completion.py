"""Automatic stop of a swarm once its training is over (docs/reference/protocol.md, section 9).

A member that has finished training announces this in each round. A finished member that hears the same from all others
signs a ballot to stop. All members also sign if a finished one asks them to, before the model forgets its data (see
`peer.round.ended_loops`). If too few members can vote, the rounds continue until the last one, without any training. After
the stop, members may exit once all of them have the final model.
"""

import logging
import math

import trio

from swarmp2p import timeouts
from swarmp2p.control.terms.ballot import Ballot, create_vote_proposal
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.core.errors import MessageRefused, SwarmError
from swarmp2p.core.finishing import has_finished_training, may_stop, members_still_training, members_that_end_training
from swarmp2p.core.messages import Hint
from swarmp2p.core.types import NO_DIGEST, Address, Bitmap, Phase, ValidationReportFlag, VoteKind, bitmap_of
from swarmp2p.dataplane.network.messages import decode_change_notification, encode_change_notification
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.notices.role_exchange import RoleExchange
from swarmp2p.peer.round.masking import min_masking_group_size
from swarmp2p.peer.status.status_text import list_first_names
from swarmp2p.peer.votes.proposals import ProposalService

TRAINING_FINISHED_TOPIC = "finished"
SECONDS_PER_HOUR = 3600
FINISHED_MESSAGE_RESEND_INTERVAL = 5.0
"""Seconds after which a "finished" message is sent again to the members that lack it, unless the peer is idle."""
EXIT_GRACE_PERIOD = 1.0
"""Seconds that this member waits before it may exit, so that the others learn that it has the final model."""

_log = logging.getLogger(__name__)


class TrainingCompletionTracker:
    """A background task that tracks which members have finished training, and votes to stop once all have."""

    def __init__(
        self, context: Context, delivery: MessageDelivery, proposals: ProposalService, roles: RoleExchange
    ) -> None:
        self._ctx = context
        self._delivery = delivery
        self._proposals = proposals
        self._roles = roles
        self._finished_rounds = context.store.finished_rounds
        self._announced_at = 0.0
        self._has_final_model_since = math.inf
        """The trio time at which this member first announced that it has the final model."""
        self._signed_ballot_ids: set[str] = set()
        self._has_seen_finished_member = False

    @property
    def has_finished_member(self) -> bool:
        """Whether any member, including this one, is known to train no more. The stored roles outlast a restart."""
        roles = {notice.role for notice in self._roles.known.notices.values()}
        return self._has_seen_finished_member or bool(roles & {"finished", "few_rows"})

    async def run(self) -> None:
        """Exchange messages about which members have finished training, and vote to stop the swarm once all have, until
        cancelled.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            await self._delivery.subscribe(
                TRAINING_FINISHED_TOPIC, self._is_valid, self._on_finished_message, wakes=False
            )

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            hint = decode_change_notification(data)
        except MessageRefused:
            return False
        # A member whose view is one block behind hears about the next round before it sees that round.
        in_time = 0 <= hint.round - self._ctx.view.round <= 1
        return in_time and self._ctx.view.member(author) is not None

    def _on_finished_message(self, author: Address, data: bytes) -> None:
        hint = decode_change_notification(data)
        self._finished_rounds[author] = hint.round
        member = self._ctx.view.member(author)
        if hint.digest != NO_DIGEST and member is not None and member.last_round and not member.is_observer:
            self._ctx.store.end_requests[author] = int.from_bytes(hint.digest) - 1
        if self._finished_rounds[author] == self._ctx.view.round:  # The next round can also mean the final model.
            self._has_seen_finished_member = True
            self._roles.note_finished(author)
        self._ctx.notify_change()

    async def _watch(self) -> None:
        ctx = self._ctx
        while not (self._finished_rounds or self._has_finished() or ctx.view.phase is Phase.STOPPED):
            await ctx.wait_for_change()  # This is the common case, so it avoids setting a timer for each change.
        while True:
            changed, pause = ctx.next_change_event(), FINISHED_MESSAGE_RESEND_INTERVAL
            if self._has_finished():
                self._has_seen_finished_member = True
                self._announce_finished(ctx.view.round)
            if self._is_training_over():
                await self._vote_to_stop()
            elif ctx.view.phase is Phase.STOPPED:
                pause = self._announce_final_model()
            else:
                self._has_final_model_since = math.inf
            with trio.move_on_after(pause):
                await changed.wait()

    def _announce_final_model(self) -> float:
        """Tell the other members that this one has the final model, unless its validation report on that model already
        shows that.

        Also record which members have announced the final model.

        Returns:
            The seconds until the next check.
        """
        ctx, view, report, now = self._ctx, self._ctx.view, self._ctx.store.report, trio.current_time()
        is_reported = report is not None and report.head == view.head and report.flags & ValidationReportFlag.HAS_REPORT
        if ctx.store.applied == view.head and not is_reported:
            self._announce_finished(view.round + 1)
            self._has_final_model_since = min(self._has_final_model_since, now)
        may_exit_at = self._has_final_model_since + timeouts.scale_for_latency(EXIT_GRACE_PERIOD)
        announced = {address for address, round_ in self._finished_rounds.items() if round_ == view.round + 1}
        holders = announced if now >= may_exit_at else announced - {ctx.store.me}
        hold_state = view.head, bitmap_of(member.index for member in view.members if member.address in holders)
        if ctx.store.final_head_holders != hold_state:
            ctx.store.final_head_holders = hold_state
            ctx.notify_change()
        return may_exit_at - now if now < may_exit_at < math.inf else FINISHED_MESSAGE_RESEND_INTERVAL

    def _has_finished(self) -> bool:
        view, store = self._ctx.view, self._ctx.store
        has_ended_it = view.phase is not Phase.STOPPED and store.me in members_that_end_training(view, store)
        return has_ended_it or has_finished_training(view, store, self._ctx.config)

    def _is_training_over(self) -> bool:
        """Return whether a finished member has ended the training, no member trains any more or, with secure aggregation,
        so few do that the aggregate would reveal one member's model update.
        """
        if members_that_end_training(self._ctx.view, self._ctx.store):
            return may_stop(self._ctx.view, self._ctx.config)
        masked = self._ctx.config.mask_group != 0
        if self._has_finished():
            return self._members_in_training().bit_count() < (min_masking_group_size(self._ctx.config) if masked else 1)
        view = self._ctx.view
        other_finished = any(
            round_ == view.round and (member := view.member(address)) is not None and not member.is_observer
            for address, round_ in self._finished_rounds.items()
            if address != self._ctx.store.me
        )
        return (
            masked
            and other_finished
            and may_stop(view, self._ctx.config)
            and self._members_in_training().bit_count() < min_masking_group_size(self._ctx.config)
        )

    def _announce_finished(self, round_: int) -> None:
        now = trio.current_time()
        is_due = now >= self._announced_at + timeouts.scale_for_latency(FINISHED_MESSAGE_RESEND_INTERVAL)
        if self._finished_rounds.get(self._ctx.store.me) != round_ or (is_due and not self._ctx.activity.is_idle):
            self._finished_rounds[self._ctx.store.me], self._announced_at = round_, now
            ballot = self._ctx.store.end_requests.get(self._ctx.store.me)
            request = NO_DIGEST if ballot is None else (ballot + 1).to_bytes(len(NO_DIGEST))
            self._delivery.send(TRAINING_FINISHED_TOPIC, encode_change_notification(Hint(round_, request)))

    def _members_in_training(self) -> Bitmap:
        return members_still_training(self._ctx.view, self._ctx.store, self._ctx.config, self._ctx.monotonic_time())

    async def _vote_to_stop(self) -> None:
        """Sign the pending proposals (ballots) to stop the swarm, or create one if there is none.

        The deadline of a new ballot is rounded to the hour, so that all members create identical ballots.
        """
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        if me is None or me.owner != me.address or me.is_observer:
            return
        try:
            open_ballots = [proposal for proposal in self._proposals.pending.values() if isinstance(proposal, Ballot)]
            ballots = [ballot for ballot in open_ballots if ballot.vote.kind is VoteKind.STOP]
            if not ballots:
                deadline = (int(ctx.clock()) // SECONDS_PER_HOUR + 2) * SECONDS_PER_HOUR
                vote = create_vote_proposal(ctx.view, VoteKind.STOP, deadline, contracts=ctx.config.contracts)
                ballots = [Ballot(ctx.manifest.chain_id, ctx.manifest.contract, vote)]
            for ballot in ballots:
                if ballot_or_invitation_id(ballot) not in self._signed_ballot_ids:
                    await self._proposals.submit(ballot.signed(ctx.site.key, ctx.domain))
                    self._signed_ballot_ids.add(ballot_or_invitation_id(ballot))
                    self._log_vote()
        except (SwarmError, OSError) as error:
            _log.warning("The training has ended, but this member could not vote to stop the swarm: %s", error)

    def _log_vote(self) -> None:
        ctx = self._ctx
        if members := members_that_end_training(ctx.view, ctx.store):
            _log.log(
                logging.INFO if ctx.site.learner.capabilities.has_ended_loop else logging.WARNING,
                "The training loop at %s has ended, so the swarm stops before the model forgets the data there. To train "
                "for more rounds, give that loop more epochs.",
                list_first_names(sorted(map(ctx.name_of, members))),
            )
        else:
            _log.info("All members have finished training, so this member voted to stop the swarm")
