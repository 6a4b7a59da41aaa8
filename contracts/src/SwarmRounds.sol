// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {SwarmStorage} from "./SwarmStorage.sol";
import {BitmapLib} from "./libraries/BitmapLib.sol";
import {ElectionLib} from "./libraries/ElectionLib.sol";
import {SliceLib} from "./libraries/SliceLib.sol";
import {StopLib} from "./libraries/StopLib.sol";

/// @title SwarmRounds
/// @dev The round state machine, shared by {Swarm} and {SwarmCouncil}. See sections 4 and 11 of the protocol.
///
/// Functions modify their `Round memory` argument in place. The caller must store it, unless the function always opens
/// a new round or says otherwise.
abstract contract SwarmRounds is SwarmStorage {
    using BitmapLib for uint256;

    /// @dev The period, in rounds, at which all suspensions are lifted.
    uint32 private constant AMNESTY = 16;

    /// @dev Opens and stores the round after `r`. Round numbers only increase, even after an abort or a rollback.
    /// @param waitFor The bitmap of members whose updates complete the round.
    /// @param threshold The number of updates that starts the grace period.
    /// @param closed Whether the round accepts only masked updates from the members in `waitFor`.
    function _open(Round memory r, uint256 waitFor, uint16 threshold, bool closed) internal {
        bytes32 head = _modelOf(_lineage.headRound);
        ++r.number;
        r.phase = Phase.COLLECTING;
        r.openedAt = uint40(block.timestamp);
        r.extendAt = 0;
        r.sealAt = 0;
        r.sealedAt = 0;
        r.count = 0;
        r.k = 0;
        _round = r;
        _tally = Tally(threshold, 0, 0, 0, 0, 0, 0, closed);
        _inputs = ElectionLib.seed(SALT, r.number, head);
        _missing = type(uint256).max;
        _waitFor = waitFor;
        // Invariant: released indexes become reusable only here, so an index never changes owners within a round.
        uint256 freed = _freed;
        if (freed != 0) {
            _held &= ~freed;
            _freed = 0;
        }
        emit Opened(r.number, head, waitFor, threshold);
    }

    /// @dev Opens the next round, which waits for all ACTIVE members that are not suspended.
    function _openNext(Round memory r) internal {
        uint256 waitFor = _active;
        if (MASK_GROUP != 0) {
            // Lift all suspensions if the new round's number is a multiple of `AMNESTY`, or one more. The multiple is
            // usually a closed round, and those are not opened here.
            if ((r.number + 1) % AMNESTY < 2) _out = 0;
            waitFor &= ~_out;
        }
        _open(r, waitFor, StopLib.threshold(waitFor.count(), MIN_UPDATES, FRAC_BPS), false);
    }

    /// @dev Ends the collection of updates if {StopLib-sealable} allows it, and returns whether it did. The swarm then
    /// stops if the reports require it, opens the closed round if mask keys were collected, and otherwise starts
    /// merging.
    function _trySeal(Round memory r, Tally memory t, uint256 missing) internal returns (bool) {
        bool complete = _waitFor & missing == 0;
        uint16 count = r.count - t.banned;
        if (!StopLib.sealable(r.number, count, t.threshold, MIN_UPDATES, r.sealAt, block.timestamp, complete)) {
            return false;
        }
        bool joining = MASK_GROUP != 0 && !t.closed;
        uint256 roster = joining ? ~missing & _active : 0;
        // Invariant: a closed round's roster has at least `MIN_UPDATES` members, because a smaller sum could reveal an
        // individual update. Members that joined and then left do not count.
        if (joining && roster.count() < MIN_UPDATES) return false;
        StopReason reason = _judge(t, _lineage);
        if (reason != StopReason.NONE) {
            _stop(r, reason);
        } else if (joining) {
            emit Joined(r.number, roster);
            _open(r, roster, roster.count(), true);
        } else {
            _merge(r, t, missing);
        }
        return true;
    }

    /// @dev Enters the MERGING phase, which fixes the inputs, the roster and the number of slices.
    function _merge(Round memory r, Tally memory t, uint256 missing) private {
        r.phase = Phase.MERGING;
        r.sealedAt = uint40(block.timestamp);
        r.k = SliceLib.sliceCount(K_MAX, r.count - t.banned, CHUNKS);
        ++r.sealedRounds;
        emit Sealed(r.number, _inputs, ~missing & ~_bannedNow(t), r.k);
    }

    /// @dev Ends a closed round after its deadline, and suspends the members that did not submit. With at least two
    /// masking groups and `MIN_UPDATES` updates, the round proceeds to a merge, from which the attesters exclude
    /// incomplete groups. Otherwise, it is aborted.
    function _endClosed(Round memory r, Tally memory t) internal {
        uint256 missing = _missing;
        uint256 failed = _waitFor & missing;
        emit Failed(r.number, failed);
        if (MASK_GROUP > 1 && t.threshold >= 2 * uint256(MASK_GROUP) && r.count >= MIN_UPDATES) {
            _sitOut(failed);
            _merge(r, t, missing);
        } else {
            _abort(r, failed);
        }
    }

    /// @dev Applies the validation reports to the best model and the early stopping counter. A head is judged at most
    /// once, and only if the reports reach the round's threshold. The genesis is never judged.
    /// @return reason The reason to stop the swarm, or NONE.
    function _judge(Tally memory t, Lineage memory l) internal returns (StopReason reason) {
        if (t.reports < t.threshold || l.judgedRound == l.headRound) return StopReason.NONE;
        l.judgedRound = l.headRound;
        bool best;
        // Invariant: f colluding members can neither stop the swarm nor choose the best model, even if they are the
        // majority of the reports.
        uint16 reached = t.reached > F ? t.reached : 0;
        uint16 improved = t.improved > F ? t.improved : 0;
        uint32 stale = l.stale;
        (best, l.stale, reason) = StopLib.judge(t.reports, reached, improved, stale, PATIENCE);
        // For the same reason, a head counts toward early stopping only if more than f members report no improvement.
        if (!best && t.reports - t.improved <= F) (l.stale, reason) = (stale, StopReason.NONE);
        if (best) l.bestRound = l.headRound;
        // If the first head ever judged is no improvement, its parent is the best model.
        else if (!l.judged) l.bestRound = _results[l.headRound].parentRound;
        l.judged = true;
        _lineage = l;
    }

    /// @dev Updates the deadlines after a submission. Reaching the threshold starts the grace period. Reaching only
    /// `MIN_UPDATES` schedules an extension, except in a closed round.
    function _schedule(Round memory r, Tally memory t) internal view {
        if (r.sealAt != 0) return;
        uint16 count = r.count - t.banned;
        if (count >= t.threshold) {
            r.sealAt = uint40(block.timestamp) + GRACE;
            r.extendAt = 0;
        } else if (count == MIN_UPDATES && !t.closed) {
            r.extendAt = _nextExtension(r);
        }
    }

    /// @dev Updates the deadlines after an update is banned. Below the threshold, the grace period is canceled. An
    /// extension is then scheduled only if `MIN_UPDATES` updates remain.
    function _unschedule(Round memory r, Tally memory t) internal view {
        uint16 count = r.count - t.banned;
        if (count >= t.threshold) return;
        r.sealAt = 0;
        if (count < MIN_UPDATES) r.extendAt = 0;
        else if (r.extendAt == 0) r.extendAt = _nextExtension(r);
    }

    /// @dev Returns the next future time that is a multiple of `COLLECT_TIMEOUT` after the round opened.
    function _nextExtension(Round memory r) private view returns (uint40) {
        uint256 passed = (block.timestamp - r.openedAt) / COLLECT_TIMEOUT;
        return uint40(r.openedAt + (passed + 1) * COLLECT_TIMEOUT);
    }

    /// @dev Lowers the threshold to the number of updates that are not banned, and starts the grace period.
    function _extend(Round memory r, Tally memory t) internal {
        t.threshold = r.count - t.banned;
        _tally = t;
        r.sealAt = uint40(block.timestamp) + GRACE;
        r.extendAt = 0;
        emit Extended(r.number, t.threshold);
    }

    /// @dev Ends the round without a result, and opens and stores the next one.
    /// @param spoilt The bitmap of members blamed for the abort. Under secure aggregation, they are suspended.
    function _abort(Round memory r, uint256 spoilt) internal {
        emit Aborted(r.number);
        if (MASK_GROUP != 0) _sitOut(spoilt);
        _openNext(r);
    }

    /// @dev Suspends the ACTIVE members in `members`. If fewer than `MIN_UPDATES` ACTIVE members would remain
    /// unsuspended, the earlier suspensions are lifted.
    function _sitOut(uint256 members) internal {
        uint256 active = _active;
        members &= active;
        uint256 out = _out | members;
        _out = (active & ~out).count() < MIN_UPDATES ? members : out;
    }

    /// @dev Enters the STOPPED phase, and records the time and the reason.
    function _stop(Round memory r, StopReason reason) internal {
        r.phase = Phase.STOPPED;
        _quietSince = uint40(block.timestamp);
        _lineage.stopReason = reason;
        Lineage memory l = _lineage;
        emit Stopped(r.number, reason, _modelOf(l.headRound), _modelOf(_bestRound(l)));
    }

    /// @dev Removes `index` from the ACTIVE members and the voters, and frees it when the next round opens. A submitted
    /// update stays in the current round.
    function _release(uint8 index) internal {
        uint256 others = ~BitmapLib.single(index);
        _active &= others;
        _voters &= others;
        // Invariant: a closed round's roster never changes, because the members' masks depend on it.
        if (!_tally.closed) _waitFor &= others;
        if (MASK_GROUP != 0) _out &= others;
        _freed |= ~others;
    }

    /// @dev Tries to seal after a member was removed, because all remaining members may have submitted. Stores `r`.
    function _sealIfComplete(Round memory r, Tally memory t) internal {
        if (r.phase == Phase.COLLECTING) _trySeal(r, t, _missing);
        _round = r;
    }
}
