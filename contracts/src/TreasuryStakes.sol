// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {TreasuryStorage} from "./TreasuryStorage.sol";
import {ISwarmTypes} from "./interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "./interfaces/ISwarmTreasury.sol";
import {ContradictionLib} from "./libraries/ContradictionLib.sol";

/// @title TreasuryStakes
/// @dev Manages deposits, withdrawals and the slashing of stakes.
abstract contract TreasuryStakes is TreasuryStorage {
    /// @inheritdoc ISwarmTreasury
    function stake(uint128 amount) external nonReentrant bound {
        _stake(amount);
    }

    /// @inheritdoc ISwarmTreasury
    function stakeWithPermit(uint128 amount, uint256 deadline, uint8 v, bytes32 r, bytes32 s)
        external
        nonReentrant
        bound
    {
        _permit(amount, deadline, v, r, s);
        _stake(amount);
    }

    /// @inheritdoc ISwarmTreasury
    function requestUnstake() external nonReentrant bound {
        Holding storage h = _holdings[msg.sender];
        if (h.stake == 0) revert NothingToWithdraw();
        if (_isMember(msg.sender)) revert StillAMember(msg.sender);
        // A repeated request does not restart the delay.
        if (h.unstakeAt == 0) h.unstakeAt = uint40(block.timestamp) + UNSTAKE_DELAY;
        emit UnstakeRequested(msg.sender, h.unstakeAt);
    }

    /// @inheritdoc ISwarmTreasury
    function withdrawStake() external nonReentrant bound {
        Holding storage h = _holdings[msg.sender];
        if (h.stake == 0) revert NothingToWithdraw();
        if (_forfeit(msg.sender)) revert StakeForfeit(msg.sender);
        uint40 time = h.unstakeAt;
        if (_stopped()) {
            uint40 ended = _swarm.quietSince() + UNSTAKE_DELAY;
            if (time == 0 || ended < time) time = ended;
        }
        if (time == 0) revert NothingToWithdraw();
        if (block.timestamp < time) revert TooEarly(time);
        // Invariant: a member cannot withdraw its stake. This holds in a stopped swarm too, which may be reopened.
        if (_isMember(msg.sender)) revert StillAMember(msg.sender);
        uint128 amount = _takeStake(h);
        emit Unstaked(msg.sender, amount);
        _push(msg.sender, amount);
    }

    /// @inheritdoc ISwarmTreasury
    function slash(address account) external nonReentrant bound {
        (, bool slashed, uint40 since) = _swarm.expulsionOf(account);
        if (!slashed) revert NotSlashed(account);
        if (block.timestamp < since + NOTICE) revert TooEarly(since + NOTICE);
        _slash(_swarm.ownerOf(account), false);
    }

    /// @inheritdoc ISwarmTreasury
    function proveContradiction(Statement calldata a, Statement calldata b, uint8 slice) external nonReentrant bound {
        address key = ContradictionLib.liar(_swarm.domainSeparator(), a, b, slice);
        if (key == address(0)) revert NoContradiction();
        address owner = _swarm.ownerOf(key);
        if (_swarm.memberOf(owner).account != key) {
            (uint32 round, uint40 time) = _swarm.replacementOf(key);
            if (a.round > round || block.timestamp > time + UNSTAKE_DELAY) revert FormerKey(key);
        }
        _holdings[owner].forfeit = true;
        _slash(owner, true);
    }

    /// @inheritdoc ISwarmTreasury
    function stakeOf(address account) external view returns (uint256) {
        Holding storage h = _holdings[account];
        return h.unstakeAt == 0 ? h.stake : 0;
    }

    /* INTERNAL */

    /// @dev Adds to the caller's stake, and cancels any request to withdraw it.
    function _stake(uint128 amount) private {
        if (_forfeit(msg.sender)) revert StakeForfeit(msg.sender);
        uint128 arrived = _pull(amount);
        Holding storage h = _holdings[msg.sender];
        h.stake += arrived;
        h.unstakeAt = 0;
        _totals.staked += arrived;
        emit Staked(msg.sender, arrived);
    }

    /// @dev Moves the whole stake to `taken`. Invariant: slashed funds are never paid out, so voters cannot earn them.
    function _slash(address account, bool proven) private {
        uint128 amount = _takeStake(_holdings[account]);
        if (amount == 0) revert NothingToSlash(account);
        _totals.taken += amount;
        emit Slashed(account, amount, proven);
    }

    function _takeStake(Holding storage h) private returns (uint128 amount) {
        amount = h.stake;
        h.stake = 0;
        h.unstakeAt = 0;
        _totals.staked -= amount;
    }

    /// @dev Returns whether the stake of `account` is forfeited, even if {slash} has not been called yet.
    function _forfeit(address account) private view returns (bool) {
        (, bool slashed,) = _swarm.expulsionOf(account);
        return slashed || _holdings[account].forfeit;
    }

    /// @dev Returns whether `account` is enrolled and unexpired. This includes observers.
    function _isMember(address account) private view returns (bool) {
        ISwarmTypes.MemberView memory m = _swarm.memberOf(account);
        bool enrolled = m.status == ISwarmTypes.Status.IDLE || m.status == ISwarmTypes.Status.ACTIVE;
        return enrolled && block.timestamp <= m.expires;
    }
}
