"""Automatic stop of a swarm once its training is over (docs/reference/protocol.md, section 9).

A member that has finished training announces this in each round. A finished member that hears the same from all others
signs a ballot to stop. All members also sign if a finished one asks them to, before the model forgets its data (see
`peer.round.ended_loops`). If too few members can vote, the rounds continue until the last one, without any training. After
the stop, members may exit once all of them have the final model.
"""

import logging
import math

from swarmp2p import timeouts
from swarmp2p.control.terms.ballot import Ballot, create_vote_proposal
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.finishing import (
    EXIT_GRACE_PERIOD,
    may_stop,
    members_still_training,
    members_that_end_training,
    own_status,
)
from swarmp2p.core.mask_groups import min_masking_group_size
from swarmp2p.core.peer_action_outcomes import record_final_model_announced
from swarmp2p.core.types import Bitmap, Phase, VoteKind
from swarmp2p.peer.context import Context
from swarmp2p.peer.status.status_text import list_first_names
from swarmp2p.peer.votes.proposals import ProposalService

SECONDS_PER_HOUR = 3600

_log = logging.getLogger(__name__)


class TrainingCompletionTracker:
    """The observer of the members that have finished training, which votes to stop once all have."""

    def __init__(self, context: Context, proposals: ProposalService) -> None:
        self._ctx = context
        self._proposals = proposals
        self._has_final_model_since = math.inf
        """The time on the monotonic clock at which this member first said that it has the final model."""
        self._signed_ballot_ids: set[str] = set()

    @property
    def has_finished_member(self) -> bool:
        """Whether any member, including this one, is known to train no more. The stored roles outlast a restart."""
        store = self._ctx.store
        return bool(
            store.finished_rounds or {notice.role for notice in store.roles.values()} & {"finished", "few_rows"}
        )

    def refresh(self) -> float:
        """Act on the members' latest statuses, and return the seconds after which that is due again by itself."""
        ctx = self._ctx
        if ctx.store.finished_rounds and self._is_training_over():
            ctx.jobs.request(self._vote_to_stop)
        own = ctx.store.statuses.get(ctx.store.me)
        if ctx.view.phase is not Phase.STOPPED or own is None or own.latest.final_model != ctx.view.head:
            self._has_final_model_since = math.inf
            return math.inf
        now = ctx.monotonic_time()
        self._has_final_model_since = min(self._has_final_model_since, now)
        remaining = self._has_final_model_since + timeouts.scale_for_latency(EXIT_GRACE_PERIOD) - now
        if remaining > 0:
            return remaining
        if ctx.store.final_models.get(ctx.store.me) != ctx.view.head:
            ctx.record_outcome(record_final_model_announced, ctx.store, ctx.view.head)
        return math.inf

    def _is_training_over(self) -> bool:
        """Return whether a finished member has ended the training, no member trains any more or, with secure aggregation,
        so few do that the aggregate would reveal one member's model update.
        """
        if members_that_end_training(self._ctx.view, self._ctx.store):
            return may_stop(self._ctx.view, self._ctx.config)
        masked = self._ctx.config.mask_group != 0
        if own_status(self._ctx.view, self._ctx.store, self._ctx.config).is_finished:
            return self._members_in_training().bit_count() < (min_masking_group_size(self._ctx.config) if masked else 1)
        view = self._ctx.view
        other_finished = any(
            round_ == view.round and (member := view.member(address)) is not None and not member.is_observer
            for address, round_ in self._ctx.store.finished_rounds.items()
            if address != self._ctx.store.me
        )
        return (
            masked
            and other_finished
            and may_stop(view, self._ctx.config)
            and self._members_in_training().bit_count() < min_masking_group_size(self._ctx.config)
        )

    def _members_in_training(self) -> Bitmap:
        return members_still_training(self._ctx.view, self._ctx.store, self._ctx.config, self._ctx.monotonic_time())

    async def _vote_to_stop(self) -> None:
        """Sign the pending proposals (ballots) to stop the swarm, or create one if there is none.

        The deadline of a new ballot is rounded to the hour, so that all members create identical ballots.
        """
        ctx = self._ctx
        me = ctx.view.member(ctx.store.me)
        if me is None or me.owner != me.address or me.is_observer or not self._is_training_over():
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
