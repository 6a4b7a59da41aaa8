// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {IERC20Permit} from "@openzeppelin/contracts/token/ERC20/extensions/IERC20Permit.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {ReentrancyGuard} from "@openzeppelin/contracts/utils/ReentrancyGuard.sol";
import {SafeCast} from "@openzeppelin/contracts/utils/math/SafeCast.sol";
import {ISwarm} from "./interfaces/ISwarm.sol";
import {ISwarmTypes} from "./interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "./interfaces/ISwarmTreasury.sol";
import {PoolLib} from "./libraries/PoolLib.sol";

/// @title TreasuryStorage
/// @dev The treasury's storage and token transfers.
abstract contract TreasuryStorage is ISwarmTreasury, ReentrancyGuard {
    using SafeERC20 for IERC20;

    /* TYPES */

    /// @dev An owner's balances. `owed` and `stake` share the only slot that a settlement writes here. `reopenings`
    /// identifies the pool into which `funded` was paid.
    struct Holding {
        uint128 owed;
        uint128 stake;
        uint128 funded;
        uint40 unstakeAt;
        bool forfeit;
        uint32 reopenings;
        // The pool's level when `funded` was last updated.
        PoolLib.Level since;
    }

    /* STORAGE */

    IERC20 internal immutable TOKEN;
    address internal immutable POLICY;
    uint128 internal immutable PER_ROUND;
    uint16 internal immutable ATTESTER_BPS;
    uint40 internal immutable UNSTAKE_DELAY;
    uint40 internal immutable NOTICE;

    ISwarm internal _swarm;
    Totals internal _totals;
    /// @dev The level of each pool. Every reopening of the swarm starts a new pool.
    mapping(uint32 reopenings => PoolLib.Level) internal _levels;
    mapping(address account => Holding) internal _holdings;

    /// @dev Validates and stores the terms. Delays are limited to a year, so that they cannot lock a stake
    /// indefinitely.
    constructor(Terms memory t) {
        if (t.token.code.length == 0) revert BadTerms("token");
        if (t.perRound != 0 && t.policy.code.length == 0) revert BadTerms("policy");
        if (t.attesterBps > 10_000) revert BadTerms("attesterBps");
        if (t.unstakeDelay > 365 days) revert BadTerms("unstakeDelay");
        if (t.notice > 365 days) revert BadTerms("notice");
        TOKEN = IERC20(t.token);
        POLICY = t.policy;
        PER_ROUND = t.perRound;
        ATTESTER_BPS = t.attesterBps;
        UNSTAKE_DELAY = t.unstakeDelay;
        NOTICE = t.notice;
        _levels[0].factor = PoolLib.ONE;
    }

    /* SHARED */

    /// @dev Requires that the treasury is bound to a swarm. Without one, deposits could not be withdrawn.
    modifier bound() {
        if (address(_swarm) == address(0)) revert NotBound();
        _;
    }

    /// @dev Transfers `amount` from the caller. Callers must be `nonReentrant`, and must credit only `arrived`.
    /// @return arrived The increase of the treasury's balance, which is less than `amount` if the token charges a fee.
    function _pull(uint128 amount) internal returns (uint128 arrived) {
        uint256 before = TOKEN.balanceOf(address(this));
        TOKEN.safeTransferFrom(msg.sender, address(this), amount);
        arrived = SafeCast.toUint128(TOKEN.balanceOf(address(this)) - before);
        if (arrived == 0) revert NoAmount();
    }

    /// @dev Transfers `amount` to `to`. Call this after all state changes (checks-effects-interactions).
    function _push(address to, uint128 amount) internal {
        TOKEN.safeTransfer(to, amount);
    }

    /// @dev Submits an ERC-2612 permit. A failure is ignored, because anyone can front-run a permit. If the allowance
    /// is missing, the following transfer reverts.
    function _permit(uint128 amount, uint256 deadline, uint8 v, bytes32 r, bytes32 s) internal {
        try IERC20Permit(address(TOKEN)).permit(msg.sender, address(this), amount, deadline, v, r, s) {} catch {}
    }

    function _stopped() internal view returns (bool) {
        (, ISwarmTypes.Phase phase) = _swarm.progress();
        return phase == ISwarmTypes.Phase.STOPPED;
    }
}
