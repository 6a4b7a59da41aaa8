// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {TreasuryStorage} from "./TreasuryStorage.sol";
import {IRewardPolicy} from "./interfaces/IRewardPolicy.sol";
import {ISwarmTypes} from "./interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "./interfaces/ISwarmTreasury.sol";
import {BitmapLib} from "./libraries/BitmapLib.sol";
import {ElectionLib} from "./libraries/ElectionLib.sol";
import {PoolLib} from "./libraries/PoolLib.sol";
import {TypedLib} from "./libraries/TypedLib.sol";

/// @title TreasuryRewards
/// @dev Manages the reward pool: funding, the settlement of rounds, claims and refunds.
abstract contract TreasuryRewards is TreasuryStorage {
    using BitmapLib for uint256;

    /// @dev The gas that must be available before a policy's failure is accepted. It exceeds the 4 million gas that
    /// {IRewardPolicy-shares} may use.
    uint256 private constant POLICY_GAS = 5_000_000;

    /// @dev The swarm's genesis and salt, which are copied once when the treasury is bound.
    bytes32 internal _genesis;
    bytes32 internal _salt;

    /// @inheritdoc ISwarmTreasury
    function fund(uint128 amount) external nonReentrant bound {
        _fund(amount);
    }

    /// @inheritdoc ISwarmTreasury
    function fundWithPermit(uint128 amount, uint256 deadline, uint8 v, bytes32 r, bytes32 s)
        external
        nonReentrant
        bound
    {
        _permit(amount, deadline, v, r, s);
        _fund(amount);
    }

    /// @inheritdoc ISwarmTreasury
    function settle(Settlement[] calldata settlements) external nonReentrant bound {
        _settleAll(settlements);
    }

    /// @inheritdoc ISwarmTreasury
    function claim(Settlement[] calldata settlements) external nonReentrant bound {
        _settleAll(settlements);
        Holding storage h = _holdings[msg.sender];
        uint128 amount = h.owed;
        if (amount == 0) revert NothingOwed(msg.sender);
        h.owed = 0;
        _totals.owed -= amount;
        emit Claimed(msg.sender, amount);
        _push(msg.sender, amount);
    }

    /// @inheritdoc ISwarmTreasury
    function refund() external nonReentrant bound {
        Totals memory t = _totals;
        _catchUp(t);
        Holding storage h = _holdings[msg.sender];
        uint128 amount = _refundable(h);
        if (h.reopenings < t.reopenings) {
            t.returning -= amount;
        } else {
            (uint32 current, ISwarmTypes.Phase phase) = _swarm.progress();
            if (phase != ISwarmTypes.Phase.STOPPED || _mergedBetween(t.settledRound, current) != 0) {
                revert NotRefundable();
            }
            // This cannot skip a later merge, because a reopened swarm continues with the next round.
            t.settledRound = current;
            t.pool -= amount;
        }
        if (amount == 0) revert NothingOwed(msg.sender);
        h.funded = 0;
        _totals = t;
        emit Refunded(msg.sender, amount);
        _push(msg.sender, amount);
    }

    /// @inheritdoc ISwarmTreasury
    function sharesOf(uint32 round, uint256 pot, IRewardPolicy.Entry[] memory payees)
        public
        view
        returns (uint256[] memory amounts)
    {
        amounts = IRewardPolicy(POLICY).shares(round, pot, payees);
        if (amounts.length != payees.length) revert BadShares(round);
        // Invariant: the shares add up to at most `pot`, whatever the policy returns.
        for (uint256 i; i < amounts.length; ++i) {
            if (amounts[i] > pot) revert BadShares(round);
            pot -= amounts[i];
        }
    }

    /* INTERNAL */

    /// @dev Returns the unspent part of an account's funding.
    function _refundable(Holding storage h) internal view returns (uint128) {
        return uint128(PoolLib.worth(h.funded, h.since, _levels[h.reopenings]));
    }

    /// @dev Transfers `amount` from the caller into the current pool.
    function _fund(uint128 amount) private {
        if (_stopped()) revert SwarmStopped();
        Totals memory t = _totals;
        uint32 unsettled = _catchUp(t);
        if (unsettled != 0) revert WrongSettlement(unsettled);
        uint128 arrived = _pull(amount);
        Holding storage h = _holdings[msg.sender];
        uint128 left = _refundable(h);
        if (h.reopenings < t.reopenings) {
            // Funds from before a reopening never pay for later rounds. The remainder becomes claimable instead.
            t.returning -= left;
            t.owed += left;
            h.owed += left;
            h.reopenings = t.reopenings;
            left = 0;
        }
        h.funded = left + arrived;
        h.since = _levels[t.reopenings];
        t.pool += arrived;
        _totals = t;
        emit Funded(msg.sender, arrived);
    }

    /// @dev Starts a new pool for each reopening whose preceding rounds are settled. Modifies `t`, which the caller
    /// must store.
    /// @return unsettled A merged round that must be settled first, or zero if there is none.
    function _catchUp(Totals memory t) private returns (uint32 unsettled) {
        uint32 next = _swarm.reopening(t.reopenings);
        if (next == 0) return 0;
        unsettled = _mergedBetween(t.settledRound, next - 1);
        if (unsettled != 0) return unsettled;
        _passReopenings(t, next);
        return _catchUp(t);
    }

    /// @dev For each reopening up to `round`, sets the pool aside for refunds and starts an empty one. All merged
    /// rounds before `round` must be settled. Modifies `t`, which the caller must store.
    /// @return next The first round of the next reopening after `round`, or zero if there is none.
    function _passReopenings(Totals memory t, uint32 round) private returns (uint32 next) {
        next = _swarm.reopening(t.reopenings);
        while (next != 0 && next <= round) {
            t.returning += t.pool;
            t.pool = 0;
            if (t.settledRound < next - 1) t.settledRound = next - 1;
            _levels[++t.reopenings].factor = PoolLib.ONE;
            next = _swarm.reopening(t.reopenings);
        }
    }

    /// @dev Invariant: merged rounds are settled in order and at most once, because `settledRound` never decreases and
    /// never skips a merged round.
    function _settleAll(Settlement[] calldata settlements) private {
        if (settlements.length == 0) return;
        (uint32 current, ISwarmTypes.Phase phase) = _swarm.progress();
        Totals memory t = _totals;
        for (uint256 i; i < settlements.length; ++i) {
            Settlement calldata s = settlements[i];
            if (s.round <= t.settledRound) continue;
            if (s.round > current) revert WrongSettlement(current);
            uint32 leftOut = _mergedBetween(t.settledRound, s.round - 1);
            if (leftOut != 0) revert WrongSettlement(leftOut);
            bool ended = _passReopenings(t, s.round) != 0 || phase == ISwarmTypes.Phase.STOPPED;
            ISwarmTypes.Result memory result = _swarm.result(s.round);
            if (result.merged != 0) {
                // Otherwise, anyone could settle a round against an empty pool just before it is funded.
                if (!ended && t.pool < PER_ROUND) revert PoolTooSmall(s.round, t.pool);
                _settle(s, result, t, ended);
            } else {
                // The current round may still merge, unless the swarm has stopped. A reopening starts a new round.
                if (s.round == current && phase != ISwarmTypes.Phase.STOPPED) revert WrongSettlement(current);
                if (s.entries.length != 0) revert WrongEntries(s.round);
            }
            t.settledRound = s.round;
        }
        _totals = t;
    }

    /// @dev Moves one round's rewards from `t.pool` to `t.owed`. The caller must store `t`.
    /// @param ended Whether the swarm has stopped since the round, so that this pool can receive no more funds.
    function _settle(Settlement calldata s, ISwarmTypes.Result memory result, Totals memory t, bool ended) private {
        _checkEntries(s, result);
        uint256 pot = Math.min(PER_ROUND, t.pool);
        IRewardPolicy.Entry[] memory payees = _payees(s, result.included);
        uint256 paid = pot == 0 || payees.length == 0 ? 0 : _pay(s.round, pot, payees, result.attesters, ended);
        PoolLib.Level memory level = _levels[t.reopenings];
        PoolLib.spend(level, t.pool, paid);
        _levels[t.reopenings] = level;
        t.pool -= uint128(paid);
        t.owed += uint128(paid);
        emit Settled(s.round, pot, paid);
    }

    /// @dev Authenticates the caller's entries by recomputing the round's `inputs` hash. The hash starts from the
    /// round's seed, which depends on the head at the time that the round opened.
    function _checkEntries(Settlement calldata s, ISwarmTypes.Result memory result) private view {
        bytes32 head = result.parentRound == 0 ? _genesis : _swarm.result(result.parentRound).merged;
        bytes32 inputs = ElectionLib.seed(_salt, s.round, head);
        for (uint256 i; i < s.entries.length; ++i) {
            IRewardPolicy.Entry calldata e = s.entries[i];
            inputs = TypedLib.nextInputs(inputs, e.account, e.index, e.digest, e.weight);
        }
        if (inputs != result.inputs) revert WrongEntries(s.round);
    }

    /// @dev Returns the included updates, except those of members expelled in this round or earlier. Each entry's node
    /// key is replaced by its owner.
    function _payees(Settlement calldata s, uint256 included)
        private
        view
        returns (IRewardPolicy.Entry[] memory payees)
    {
        payees = new IRewardPolicy.Entry[](s.entries.length);
        uint256 n;
        for (uint256 i; i < s.entries.length; ++i) {
            if (!included.has(s.entries[i].index)) continue;
            (uint32 expelled,,) = _swarm.expulsionOf(s.entries[i].account);
            if (expelled != 0 && expelled <= s.round) continue;
            payees[n] = s.entries[i];
            payees[n++].account = _swarm.ownerOf(s.entries[i].account);
        }
        // Shrink the array to the entries that were written.
        assembly ("memory-safe") {
            mstore(payees, n)
        }
    }

    /// @dev Returns, for each payee, the number of payees that submitted the same digest. Their rewards are divided by
    /// this number. If only the first were paid, a member could take another's reward by front-running its update.
    function _sameUpdates(IRewardPolicy.Entry[] memory payees) private pure returns (uint256[] memory among) {
        // Use a hash table that is at most half full. Comparing all pairs of 256 members would cost millions of gas.
        bytes32[] memory digests = new bytes32[](2 * payees.length + 1);
        uint256[] memory counts = new uint256[](digests.length);
        for (uint256 i; i < payees.length; ++i) {
            uint256 place = _place(digests, payees[i].digest);
            digests[place] = payees[i].digest;
            ++counts[place];
        }
        among = new uint256[](payees.length);
        for (uint256 i; i < payees.length; ++i) {
            among[i] = counts[_place(digests, payees[i].digest)];
        }
    }

    /// @dev Finds the slot of `digest` by linear probing. Zero marks an empty slot, and the swarm rejects a zero
    /// digest.
    function _place(bytes32[] memory digests, bytes32 digest) private pure returns (uint256 place) {
        place = uint256(digest) % digests.length;
        while (digests[place] != 0 && digests[place] != digest) {
            place = (place + 1) % digests.length;
        }
    }

    /// @dev Credits each payee with its share and its attester bonus.
    /// @return paid The total credited. It is at most `pot`, because the bonuses are reserved first and all divisions
    /// round down.
    function _pay(uint32 round, uint256 pot, IRewardPolicy.Entry[] memory payees, uint256 attesters, bool ended)
        private
        returns (uint256 paid)
    {
        uint256 bonus = _bonus(pot, payees, attesters);
        uint256 left = bonus == 0 ? pot : pot - pot * ATTESTER_BPS / 10_000;
        uint256[] memory amounts = ended ? _sharesAtTheEnd(round, left, payees) : sharesOf(round, left, payees);
        if (amounts.length == 0) return 0;
        uint256[] memory among = _sameUpdates(payees);
        for (uint256 i; i < payees.length; ++i) {
            uint256 share = amounts[i] / among[i];
            uint256 extra = attesters.has(payees[i].index) ? bonus / among[i] : 0;
            if (share + extra == 0) continue;
            paid += share + extra;
            _holdings[payees[i].account].owed += uint128(share + extra);
            emit Earned(round, payees[i].account, share, extra);
        }
    }

    /// @dev Calls the policy for a round after which the swarm has stopped. Invariant: a faulty policy cannot block
    /// refunds. The call goes through `this`, so that malformed return data and invalid shares are caught as well as
    /// reverts.
    /// @return amounts The shares, or an empty array if the policy failed.
    function _sharesAtTheEnd(uint32 round, uint256 pot, IRewardPolicy.Entry[] memory payees)
        private
        view
        returns (uint256[] memory amounts)
    {
        uint256 gas = gasleft();
        try this.sharesOf(round, pot, payees) returns (uint256[] memory given) {
            amounts = given;
        } catch {
            // Otherwise, a caller could cancel the rewards by making a correct policy run out of gas.
            if (gas < POLICY_GAS) revert TooLittleGas(POLICY_GAS);
        }
    }

    /// @dev Returns the bonus per payee that attested to the merge. If it is zero, the policy divides the whole pot.
    function _bonus(uint256 pot, IRewardPolicy.Entry[] memory payees, uint256 attesters)
        private
        view
        returns (uint256)
    {
        uint256 n;
        for (uint256 i; i < payees.length; ++i) {
            if (attesters.has(payees[i].index)) ++n;
        }
        return n == 0 ? 0 : pot * ATTESTER_BPS / 10_000 / n;
    }

    /// @dev Returns the first merged round in the range (`settled`, `last`], or zero if there is none.
    function _mergedBetween(uint32 settled, uint32 last) private view returns (uint32) {
        for (uint32 round = settled + 1; round <= last; ++round) {
            if (_swarm.result(round).merged != 0) return round;
        }
        return 0;
    }
}
