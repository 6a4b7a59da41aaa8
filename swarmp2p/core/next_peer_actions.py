"""The function that decides a peer's next actions: `decide_peer_actions(view, store, now) -> actions`.

`decide_peer_actions` is pure and level-triggered (docs/reference/protocol.md, sections 1, 4 and 9). It returns the
actions that are wanted *now*. The driver starts the new ones, cancels those that are no longer listed, and calls
`decide_peer_actions` again when anything changes or when a `Wake` is due. The rules are in `core.decisions`.

```text
phase       condition                                   action                                  section
any         always                                      Keep                                    6
            the model to train from is not stored       FetchFile; later Merge, BuildRoot       6
            it is stored but not loaded                 Apply                                   4, 5
COLLECTING  no update was trained from the head         Train; IDLE members: SendReady          4
            the swarm pauses, or there is no new data   Wake instead of Train                   4
            the update is not submitted yet             SendUpdate                              4
            submitting now would do harm                Hold instead of SendUpdate              4
(closed)    awaited, and the draft is not masked yet    MaskDraft                               11
            awaited, but the draft is lost              SendUpdate                              11
MERGING     this member is in the roster, or a reserve  see decide_aggregation_actions          5, 6, 7
            no update from the model to train from      Train                                   5
            IDLE, and too late for this round           SendReady                               4
            an offline member has missed enough rounds  SendAdvance                             4
both        a deadline has passed, and nobody works     SendAdvance                             4
COLLECTING  nothing was merged for abandonAfter         SendStop                                4
both        this member's update is in the round        TrainOn, if overlap is enabled          5
STOPPED     no report on the final head was sent        SendReport, or Hold                     9
            all have reported, or enough time passed    Finish                                  9
```
"""

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.decisions.deadlines import (
    decide_idling_of_offline_members,
    decide_round_advance,
    decide_stop_abandoned_swarm,
)
from swarmp2p.core.decisions.ending import decide_after_swarm_stopped
from swarmp2p.core.decisions.holds import hold_submissions
from swarmp2p.core.decisions.merging import decide_aggregation_actions
from swarmp2p.core.decisions.models import decide_file_retention, decide_model_loading, select_model_to_train_from
from swarmp2p.core.decisions.updates import (
    decide_idle_member_reactivation,
    decide_training,
    decide_training_during_merge,
    decide_update_collection,
    postpone_training,
)
from swarmp2p.core.decisions.upgrades import wait_for_upgrade
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.types import Keccak, Phase


def decide_peer_actions(
    view: View, store: LocalState, config: Config, settings: PeerSettings, now: float, keccak: Keccak
) -> tuple[Action, ...]:
    """Return the actions that a peer should be performing now.

    `update_state_from_contract` must have been called with the same state first. A contract deadline counts as passed
    only `settings.slack` seconds later, and is never compared with the latest block's time (section 4).

    Args:
        view: The contract's current state.
        store: The peer's local state.
        config: The swarm's configuration.
        settings: The peer's local settings.
        now: The time in seconds on the peer's monotonic clock. Adding `store.unix_offset` gives Unix time.
        keccak: The Keccak-256 hash function.

    Returns:
        The actions without duplicates. The result is empty if the peer is not an enrolled member.
    """
    me = view.member(store.me)
    if me is None or not me.status.enrolled:
        return ()
    model, model_round = select_model_to_train_from(view, store, config, settings, me)
    actions = [
        decide_file_retention(view, store, config, settings, model),
        *decide_model_loading(view, store, config, model, model_round, now),
    ]
    if view.phase is Phase.STOPPED:
        actions += decide_after_swarm_stopped(view, store, config, settings, me, now)
        return tuple(hold_submissions(actions, view, store, config, now))
    if (
        now + store.unix_offset < store.paused_until
    ):  # The successor starts from the head, so a later merge would be lost.
        return (*actions, act.Wake(store.paused_until - store.unix_offset))
    if (upgrade := wait_for_upgrade(view, store, config, now)) is not None:
        return tuple(actions) if upgrade.until is None else (*actions, act.Wake(upgrade.until))
    if me.expires >= now + store.unix_offset:
        if view.phase is Phase.COLLECTING:
            actions += decide_update_collection(view, store, config, settings, me, now)
        else:
            actions += decide_aggregation_actions(view, store, config, settings, me, now, keccak)
            actions += decide_training(view, store, config, me, model)
            actions += decide_idling_of_offline_members(view, store, config, settings, me, now, keccak)
        actions += decide_idle_member_reactivation(view, store, me)
        actions += decide_training_during_merge(view, store, settings, me, model)
    actions += decide_round_advance(view, store, config, settings, me, now, keccak)
    actions += decide_stop_abandoned_swarm(view, store, config, settings, me, now, keccak)
    if me.is_observer or not store.may_train:
        actions = [action for action in actions if not isinstance(action, act.TRAINING_ACTIONS)]
    actions = postpone_training(actions, view, store, now)
    return tuple(dict.fromkeys(hold_submissions(actions, view, store, config, now)))
