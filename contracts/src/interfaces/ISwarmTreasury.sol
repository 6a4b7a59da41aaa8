// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "./IRewardPolicy.sol";

/// @title ISwarmTreasury
/// @notice Holds one swarm's stakes and rewards in one ERC-20 token. Anyone can settle rounds from the swarm's records,
/// and members then claim their rewards.
/// @dev Invariant: the token balance is at least the sum of `pool`, `owed`, `staked`, `returning` and `taken` in
/// {Totals}. Fee-on-transfer tokens are supported, but rebasing tokens are not. {ISwarm} defines the terminology.
interface ISwarmTreasury {
    /// @dev The immutable terms, which are also part of the swarm's manifest. Amounts are in the token's smallest unit.
    struct Terms {
        address token;
        // An {IRewardPolicy}. It may be zero if `perRound` is zero.
        address policy;
        // The reward, or pot, of a merged round. See {settle} for a pool that cannot cover it.
        uint128 perRound;
        // The part of the pot, in basis points, that is split equally among the paid members that attested to the
        // merge.
        uint16 attesterBps;
        // Seconds from a request to unstake, or from the swarm's stop, until a stake can be withdrawn.
        uint40 unstakeDelay;
        // Seconds from a vote to slash until the stake can be taken. The members can acquit the accused in this period.
        uint40 notice;
    }

    /// @dev A merged round with all its updates in order of submission, which must hash to the round's `inputs`.
    ///
    /// Rounds without a merge can be omitted. They can also be settled with no entries, which spreads the cost of
    /// skipping many such rounds over several transactions.
    struct Settlement {
        uint32 round;
        IRewardPolicy.Entry[] entries;
    }

    /// @dev A member's signed statement about a round: either a claim about one slice, or an attestation.
    struct Statement {
        bool attestation;
        uint32 round;
        bytes32 inputs;
        uint256 excluded;
        // For a claim only: the slice and its digest.
        uint8 slice;
        bytes32 digest;
        // For an attestation only: the merged model, the digests of all slices, and the bitmap of recomputed slices.
        bytes32 merged;
        bytes32[] slices;
        uint256 mask;
        // The 65-byte signature (r, s, v).
        bytes signature;
    }

    /// @dev The balances of one owner.
    struct Account {
        // The amount that {claim} would pay.
        uint128 owed;
        uint128 stake;
        // The unspent part of the owner's funding. Each payout reduces all funders' parts by the same fraction.
        uint128 refundable;
        // The time from which the stake can be withdrawn, or zero if that has not been requested.
        uint40 unstakeAt;
        // True if a contradiction was proven, after which the owner can never stake again.
        bool forfeit;
        // True if the funding predates a reopening, so that it can be refunded while the swarm runs.
        bool comesBack;
    }

    /// @dev The treasury's total balances and the progress of settlement.
    struct Totals {
        // The funds for the rounds since the last processed reopening.
        uint128 pool;
        uint128 owed;
        uint128 staked;
        // The remainder of earlier pools, which can only return to their funders.
        uint128 returning;
        // Slashed stakes. They are locked forever, so that voters cannot earn them.
        uint128 taken;
        // Every merged round up to and including this round is settled.
        uint32 settledRound;
        // The number of reopenings that the treasury has processed.
        uint32 reopenings;
    }

    /// @notice Emitted when the treasury is permanently bound to `swarm`.
    event Bound(address indexed swarm);
    /// @notice Emitted when the pool receives `amount`, net of any transfer fee.
    event Funded(address indexed from, uint256 amount);
    /// @notice Emitted when a stake grows by `amount`, net of any transfer fee.
    event Staked(address indexed account, uint256 amount);
    /// @notice Emitted when `account` requests its stake, which it can withdraw from `unstakeAt` on.
    event UnstakeRequested(address indexed account, uint40 unstakeAt);
    /// @notice Emitted when a stake is withdrawn.
    event Unstaked(address indexed account, uint256 amount);
    /// @notice Emitted when a stake is slashed. `proven` is true for a proven contradiction, and false for a vote.
    event Slashed(address indexed account, uint256 amount, bool proven);
    /// @notice Emitted when a merged round is settled. Of its `pot`, `paid` is credited to members.
    event Settled(uint32 indexed round, uint256 pot, uint256 paid);
    /// @notice Emitted when an owner is credited with its `share` from the policy and its attester `bonus`.
    event Earned(uint32 indexed round, address indexed account, uint256 share, uint256 bonus);
    /// @notice Emitted when `account` withdraws the amount owed to it.
    event Claimed(address indexed account, uint256 amount);
    /// @notice Emitted when `account` withdraws its unspent funding.
    event Refunded(address indexed account, uint256 amount);

    /// @notice The value of `field` in the terms is invalid.
    error BadTerms(string field);
    /// @notice The caller is not the deployer, the treasury is already bound, or the address is not a swarm that names
    /// it.
    error CannotBind();
    /// @notice The treasury is not yet bound to a swarm.
    error NotBound();
    /// @notice The treasury received no tokens.
    error NoAmount();
    /// @notice `account` cannot unstake while it is a member, even of a stopped swarm.
    error StillAMember(address account);
    /// @notice The caller has no stake, or must call {requestUnstake} first.
    error NothingToWithdraw();
    /// @notice The stake cannot be withdrawn or slashed before `time`.
    error TooEarly(uint40 time);
    /// @notice `account` has no stake.
    error NothingToSlash(address account);
    /// @notice `account` forfeited its stake by a vote or a contradiction, and can neither withdraw nor add to it.
    error StakeForfeit(address account);
    /// @notice No vote to slash `account` is in effect.
    error NotSlashed(address account);
    /// @notice The statements do not contradict each other, or are not validly signed by the same key.
    error NoContradiction();
    /// @notice Round `next` is a merged round that must be settled first, or the current round, past which nothing can
    /// be settled.
    error WrongSettlement(uint32 next);
    /// @notice The entries are not exactly the updates of `round` in order of submission.
    error WrongEntries(uint32 round);
    /// @notice The pool cannot pay `round` in full. Fund it, or wait until the swarm stops.
    error PoolTooSmall(uint32 round, uint128 pool);
    /// @notice The policy returned the wrong number of shares, or their sum exceeds the pot.
    error BadShares(uint32 round);
    /// @notice The policy failed, possibly for lack of gas. Retry so that at least `needed` gas remains for its call.
    error TooLittleGas(uint256 needed);
    /// @notice `account` has nothing to claim or to be refunded.
    error NothingOwed(address account);
    /// @notice The swarm has not stopped since the funding, or a round merged before that stop is still unsettled.
    error NotRefundable();
    /// @notice A stopped swarm cannot be funded.
    error SwarmStopped();
    /// @notice `key` was replaced before the statements' round or more than `unstakeDelay` ago, so its owner is not
    /// liable.
    error FormerKey(address key);

    /// @notice Binds the treasury to `swarm`, whose configuration must name it. Only the deployer may call this, and
    /// only once.
    function bind(address swarm) external;

    /// @notice Adds `amount`, less any transfer fee, to the pool that pays for the rounds until the swarm next stops.
    /// @dev Emits {Funded}.
    ///
    /// Requirements:
    /// - The caller has approved the transfer.
    /// - The swarm is not stopped.
    /// - All rounds merged before the latest reopening are settled.
    function fund(uint128 amount) external;

    /// @notice Works like {fund}, with an ERC-2612 permit instead of a prior approval.
    function fundWithPermit(uint128 amount, uint256 deadline, uint8 v, bytes32 r, bytes32 s) external;

    /// @notice Adds `amount`, less any transfer fee, to the caller's stake, and cancels any request to unstake.
    /// @dev The caller must have approved the transfer, and must not have forfeited its stake. Emits {Staked}.
    function stake(uint128 amount) external;

    /// @notice Works like {stake}, with an ERC-2612 permit instead of a prior approval.
    function stakeWithPermit(uint128 amount, uint256 deadline, uint8 v, bytes32 r, bytes32 s) external;

    /// @notice Starts the delay for withdrawing the caller's stake. The caller must not be an unexpired member.
    /// @dev Emits {UnstakeRequested}.
    function requestUnstake() external;

    /// @notice Transfers the caller's whole stake to it. Until then, the stake can be slashed for earlier misconduct.
    /// @dev Emits {Unstaked}.
    ///
    /// Requirements:
    /// - The caller is not an unexpired member, and has not forfeited its stake.
    /// - `unstakeDelay` has passed since {requestUnstake}, or the swarm has been stopped for that long.
    function withdrawStake() external;

    /// @notice Credits the rewards of merged rounds, which must be given in order and without gaps. Anyone may call
    /// this.
    /// @dev A round's pot is `perRound`, and the pool must cover it. If the swarm has stopped since the round, a
    /// smaller pool is used as it is, and a failing policy pays nothing instead of reverting.
    ///
    /// Members expelled in or before the round are not paid. If n payees submitted the same digest, each gets 1/n of
    /// its reward. Rounds that are already settled are skipped, so concurrent calls do not fail. Emits {Earned} and
    /// {Settled}.
    function settle(Settlement[] calldata settlements) external;

    /// @notice Settles `settlements`, which may be empty, and transfers everything owed to the caller.
    /// @dev Emits {Claimed}.
    function claim(Settlement[] calldata settlements) external;

    /// @notice Slashes the stake of `account` once `notice` seconds have passed since the vote. Anyone may call this.
    /// @dev Emits {Slashed}.
    function slash(address account) external;

    /// @notice Slashes the owner of a node key that signed two contradictory statements. Anyone may call this.
    /// @dev The statements must have the same round, inputs and exclusions. They contradict each other if they give
    /// different digests for `slice`, or different models for identical slices. An abort contradicts nothing.
    ///
    /// Evidence against a current key never expires, and a slashed owner can never stake again. A replaced key may have
    /// leaked, so its owner is liable only for rounds up to the replacement, and only for `unstakeDelay` afterward.
    /// Emits {Slashed}.
    function proveContradiction(Statement calldata a, Statement calldata b, uint8 slice) external;

    /// @notice Transfers the caller's unspent funding back to it. Funding never pays for rounds after a later
    /// reopening.
    /// @dev The swarm must have stopped since the funding, and all rounds merged before that stop must be settled.
    /// Emits {Refunded}.
    function refund() external;

    /// @notice Returns the policy's shares for `payees`. Reverts unless there is one per payee and their sum is at most
    /// `pot`.
    function sharesOf(uint32 round, uint256 pot, IRewardPolicy.Entry[] calldata payees)
        external
        view
        returns (uint256[] memory amounts);

    /// @notice Returns the contract's version. Version 1 does not have this function.
    function version() external pure returns (uint256);

    /// @notice Returns the terms with which the treasury was deployed.
    function terms() external view returns (Terms memory);

    /// @notice Returns the bound swarm, or zero before {bind}.
    function swarm() external view returns (address);

    /// @notice Returns the stake that counts for enrollment, which is zero after a request to unstake.
    function stakeOf(address account) external view returns (uint256);

    /// @notice Returns the balances of `account`.
    function accountOf(address account) external view returns (Account memory);

    /// @notice Returns the total balances and the progress of settlement.
    function totals() external view returns (Totals memory);
}
