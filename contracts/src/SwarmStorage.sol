// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {SwarmConfig} from "./SwarmConfig.sol";
import {BitmapLib} from "./libraries/BitmapLib.sol";

/// @title SwarmStorage
/// @dev The storage layout and accessors that {Swarm} and {SwarmCouncil} share. Both run on the swarm's storage, so all
/// of its variables must be declared here. See section 3 of the protocol, and {ISwarmTypes-View} for most fields.
abstract contract SwarmStorage is SwarmConfig {
    using BitmapLib for uint256;

    /* TYPES */

    /// @dev The current round, packed into one slot.
    struct Round {
        uint32 number;
        Phase phase;
        uint40 openedAt;
        uint40 sealAt;
        uint40 sealedAt;
        uint40 extendAt;
        uint16 count;
        uint8 k;
        uint32 sealedRounds;
    }

    /// @dev The round's counters and the validation reports on the head, packed into one slot that is never zero.
    /// `banned` is the number of banned updates. The 40 bits of `metricWeight` hold the sum of 256 weights.
    struct Tally {
        uint16 threshold;
        uint16 banned;
        uint16 reports;
        uint16 reached;
        uint16 improved;
        int128 metricSum;
        uint40 metricWeight;
        bool closed;
    }

    /// @dev The state that persists across rounds, packed into one slot. `judged` is true once any head has been
    /// judged.
    struct Lineage {
        uint32 headRound;
        uint32 mergedRounds;
        uint32 bestRound;
        uint32 judgedRound;
        uint32 stale;
        uint32 ballot;
        uint32 maxRounds;
        StopReason stopReason;
        bool judged;
    }

    /// @dev The record of a node key, packed into one slot. See {ISwarmTypes-MemberView} for the public fields.
    struct Member {
        uint8 index;
        // IDLE for every enrolled member. Only `_active` records which of them are ACTIVE.
        Status standing;
        uint32 lastRound;
        uint32 seq;
        uint32 weight;
        uint32 maxWeight;
        uint40 expires;
        uint24 term;
        // The {_reportKey} of the member's latest validation report.
        uint32 reported;
        // True if another account named this key and is its owner.
        bool owned;
        // The index under which the latest update was submitted, possibly by a former key.
        uint8 submittedAs;
    }

    /// @dev An owner's expulsion. `round` is its first unpaid round, or zero if it is not expelled. `since` is the time
    /// of the vote to slash its stake.
    struct Expulsion {
        uint32 round;
        bool slash;
        uint40 since;
    }

    /// @dev The round and the time at which a node key was replaced.
    struct Replacement {
        uint32 round;
        uint40 time;
    }

    /* STORAGE */

    Round internal _round;
    Tally internal _tally;
    Lineage internal _lineage;
    /// @dev The running hash of this round's updates. See {TypedLib-nextInputs}.
    bytes32 internal _inputs;
    /// @dev The indexes that have not submitted in this round. Storing the complement spares the first update the cost
    /// of writing to a zero slot.
    uint256 internal _missing;
    uint256 internal _waitFor;
    uint256 internal _active;
    /// @dev The ACTIVE members, and those that are IDLE only because a merge excluded them. Any f + 1 attesters can
    /// exclude an update without a reason, so exclusion must not remove a vote.
    uint256 internal _voters;
    /// @dev The updates that expulsions have removed. The value may be stale, so read it through {_bannedNow}.
    uint256 internal _banned;
    /// @dev The indexes in use.
    uint256 internal _held;
    /// @dev The subset of `_held` that becomes available when the next round opens.
    uint256 internal _freed;
    /// @dev The members suspended for disrupting a closed round.
    uint256 internal _out;
    /// @dev The time of the deployment or of the latest merge, rollback, reopening or stop.
    uint40 internal _quietSince;
    /// @dev The first round after each reopening, in ascending order.
    uint32[] internal _reopenings;
    /// @dev The ABI-encoded configuration, which only the `config` view reads. See {SwarmConfig} for the immutables.
    bytes internal _config;
    /// @dev A founder's position in the list of founders plus one, or zero for any other account.
    mapping(address account => uint256 position) internal _founderPosition;
    /// @dev The latest node key that each owner has named, or zero if it has named none.
    mapping(address owner => address key) internal _keyOf;
    /// @dev The owner of every key that was ever named.
    mapping(address key => address owner) internal _ownerOf;
    mapping(address key => Replacement) internal _replacements;
    mapping(uint256 index => address account) internal _accountAt;
    mapping(address account => Member) internal _members;
    mapping(address account => Expulsion) internal _expulsions;
    mapping(address account => bytes32) internal _digests;
    mapping(address account => bytes32) internal _maskKeys;
    mapping(address account => bytes) internal _addresses;
    mapping(uint32 round => Result) internal _results;

    /* SHARED */

    /// @dev Requires a direct call from an account without code, so that the signatures are in the transaction's
    /// calldata, where an audit can find them. An intermediary contract could hide them. `tx.origin` grants no
    /// authority here.
    modifier direct() {
        // slither-disable-next-line tx-origin
        if (msg.sender != tx.origin || msg.sender.code.length != 0) revert NotDirect(msg.sender);
        _;
    }

    /// @dev Makes the caller, which holds `index`, an ACTIVE member and a voter.
    function _activate(uint8 index, uint32 round) internal {
        _active |= BitmapLib.single(index);
        _voters |= BitmapLib.single(index);
        emit Activated(msg.sender, round);
    }

    /// @dev Returns whether `m` is enrolled, unexpired and not an observer.
    function _isAuthorised(Member memory m) internal view returns (bool) {
        return m.standing == Status.IDLE && block.timestamp <= m.expires && m.maxWeight != 0;
    }

    /// @dev Returns the model that `round` merged, or the genesis for round 0.
    function _modelOf(uint32 round) internal view returns (bytes32) {
        return round == 0 ? GENESIS : _results[round].merged;
    }

    /// @dev Returns the record of `account`. Reverts unless it is enrolled, unexpired and not an observer.
    function _authorised(address account) internal view returns (Member memory m) {
        m = _members[account];
        if (m.standing != Status.IDLE) revert NotAMember(account);
        if (block.timestamp > m.expires) revert MemberExpired(account, m.expires);
        if (m.maxWeight == 0) revert OnlyObserves(account);
    }

    /// @dev Returns the round that merged the best model. Until a head has been judged, the best model is the head.
    function _bestRound(Lineage memory l) internal pure returns (uint32) {
        return l.judged ? l.bestRound : l.headRound;
    }

    /// @dev Returns the bitmap of the current round's banned updates.
    function _bannedNow(Tally memory t) internal view returns (uint256) {
        return t.banned == 0 ? 0 : _banned;
    }

    /// @dev Returns the value of `sealedRounds` after which a member that acts now starts to miss rounds. A round that
    /// is still collecting does not count as missed.
    function _countedFrom(Round memory r) internal pure returns (uint32) {
        return r.phase == Phase.COLLECTING ? r.sealedRounds + 1 : r.sealedRounds;
    }

    /// @dev Returns the marker that prevents a second report on the same head in one round. It includes `merged`,
    /// because the swarm's final merge changes the head without opening a new round.
    function _reportKey(uint32 round, bool merged) internal pure returns (uint32) {
        return 2 * round + (merged ? 1 : 0);
    }
}
