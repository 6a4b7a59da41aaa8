// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

/// @title ISwarmTypes
/// @notice The types, events and errors of a swarm. {ISwarm} defines the terminology.
interface ISwarmTypes {
    /// @dev A round is COLLECTING until it is sealed, and then MERGING. Only a vote can restart a STOPPED swarm.
    enum Phase {
        COLLECTING,
        MERGING,
        STOPPED
    }

    /// @dev IDLE and ACTIVE members are enrolled, but new rounds wait only for ACTIVE ones. BARRED means expelled.
    enum Status {
        NONE,
        IDLE,
        ACTIVE,
        BARRED
    }

    enum StopReason {
        NONE,
        TARGET,
        PATIENCE,
        MAX_ROUNDS,
        VOTE,
        ABANDONED
    }

    /// @dev See {ISwarmCouncil-execute}.
    enum VoteKind {
        NONE,
        EXPEL,
        EXPEL_AND_SLASH,
        ROLLBACK,
        STOP,
        REOPEN,
        ACQUIT
    }

    /// @dev The immutable configuration (section 2 of the protocol). Durations are in seconds, sizes in bytes, and
    /// digests are SHA-256.
    struct Config {
        bytes32 genesis;
        uint64 size;
        bytes32 schema;
        uint64 updateSize;
        bytes32 updateSchema;
        bytes32 rule;
        bytes32 purpose;
        bytes32 manifest;
        // The threshold of round 1.
        uint16 initialMembers;
        // The number of colluding members tolerated.
        uint8 f;
        // The maximum number of slices.
        uint8 kMax;
        // The minimum number of updates with which a round is sealed.
        uint16 minUpdates;
        // The threshold of later rounds, in basis points of the awaited members.
        uint16 fracBps;
        // The interval at which a round below its threshold can be extended.
        uint32 collectTimeout;
        // The wait for stragglers once the threshold is reached, and the duration of a closed round.
        uint32 grace;
        // The time after the seal from which anyone can abort the round.
        uint32 mergeTimeout;
        // The number of consecutive missed rounds after which a member can be marked idle.
        uint8 maxMissed;
        // The number of merges after which the swarm stops.
        uint32 maxRounds;
        // The number of heads without improvement after which the swarm stops, or zero to disable early stopping.
        uint32 patience;
        // The time without progress after which anyone can stop the swarm.
        uint32 abandonAfter;
        // The number of founders that can sign an invitation without the voters.
        uint8 kInvite;
        // The {ISwarmTreasury} that holds stakes and rewards, or zero if there is none.
        address treasury;
        // The minimum stake for enrollment, even if an invitation asks for less.
        uint128 minStake;
        // Zero disables secure aggregation (section 11 of the protocol), and 1 puts all members in one masking group. A
        // larger value is the minimum size of a group. The other groups can then merge even if one fails.
        uint8 maskGroup;
        address[] founders;
    }

    /// @dev The public record of a member. A key that has left or been expelled, or was replaced after submitting,
    /// holds its index until the next round opens.
    struct MemberView {
        uint8 index;
        // The node key.
        address account;
        Status status;
        // The weight of the latest update.
        uint32 weight;
        uint32 maxWeight;
        // The last timestamp at which the membership is valid.
        uint40 expires;
        // The last round in which the member submitted.
        uint32 lastRound;
        // The member has missed `sealedRounds - seq` consecutive sealed rounds.
        uint32 seq;
        // The nonce that the member's next invitation must have.
        uint24 term;
        // The digest of the latest update.
        bytes32 digest;
        address owner;
        // The X25519 key with which the member last joined an open round.
        bytes32 maskKey;
    }

    /// @dev A snapshot of the swarm (section 3 of the protocol). Unset times are zero. A stopped swarm keeps its last
    /// round's `submitted`, `count` and `inputs`.
    struct View {
        bytes32 salt;
        uint32 round;
        Phase phase;
        uint40 openedAt;
        // The end of the grace period, from which the round can be sealed without the missing updates.
        uint40 sealAt;
        uint40 sealedAt;
        // The number of submitted updates, including banned ones.
        uint16 count;
        // The number of updates that starts the grace period, and of reports needed to judge the head.
        uint16 threshold;
        // The number of slices. It is zero before the seal, and if the swarm stopped without merging this round.
        uint8 k;
        // The running hash of the round's updates, which starts from `seed`.
        bytes32 inputs;
        bytes32 seed;
        uint256 submitted;
        uint256 waitFor;
        // `submitted` without `banned`, or zero while `k` is zero.
        uint256 roster;
        uint256 active;
        uint256 banned;
        uint32 sealedRounds;
        bytes32 head;
        uint32 headRound;
        uint32 mergedRounds;
        // The best model according to the reports. Until a head has been judged, this is the head.
        bytes32 best;
        uint32 bestRound;
        // The head is not judged while this equals `headRound`.
        uint32 judgedRound;
        // The number of heads judged to be no improvement since the last improvement, rollback or reopening.
        uint32 stale;
        // The nonce that the next vote must have.
        uint32 ballot;
        uint32 maxRounds;
        StopReason stopReason;
        // The number of reports on the head, and how many of them say that it reached the target or improved.
        uint16 reports;
        uint16 reached;
        uint16 improved;
        // The weighted sum of the reported metrics, and the sum of their weights.
        int128 metricSum;
        uint64 metricWeight;
        // The members that reported on the head, with this round's update or after the swarm stopped.
        uint256 reported;
        // The members whose updates were merged into the head, or zero for the genesis.
        uint256 included;
        MemberView[] members;
        uint64 blockNumber;
        uint40 blockTimestamp;
        // The time from which `advance` lowers the threshold to the number of updates received. It is zero if fewer
        // than `minUpdates` have arrived, or if the threshold has been reached.
        uint40 extendAt;
        // See {ISwarmCouncil-quietSince}.
        uint40 quietSince;
        // The ACTIVE members, and those that are IDLE only because a merge excluded them.
        uint256 voters;
        // True if the round accepts only masked updates from the members in `waitFor`.
        bool closed;
        // The suspended members. They are not awaited, and may join an open round only after `collectTimeout`.
        uint256 out;
    }

    /// @dev The result of a round, or all zeros if it has not merged. `parentRound` merged the model from which this
    /// one was trained, and is zero for the genesis. `inputs` and `attesters` are stored only if the swarm has a
    /// treasury.
    struct Result {
        bytes32 merged;
        uint256 included;
        uint32 parentRound;
        uint64 blockNumber;
        uint40 timestamp;
        bytes32 inputs;
        uint256 attesters;
    }

    /// @dev The EIP-712 message that voters sign. `kind` is a {VoteKind}. `target` is the owner or node key to expel or
    /// acquit, and should otherwise be zero. `arg` is the round to restore for ROLLBACK (zero for the genesis), the new
    /// `maxRounds` for REOPEN, and otherwise zero.
    struct Vote {
        uint8 kind;
        address target;
        uint32 arg;
        uint32 ballot;
        uint40 deadline;
    }

    /// @dev The EIP-712 message that lets `invitee` enroll until `deadline`, for a membership that lasts until
    /// `expires`. A `maxWeight` of zero makes it an observer, which is not awaited and cannot submit, attest or vote.
    struct Invite {
        address invitee;
        uint24 term;
        uint32 maxWeight;
        uint40 expires;
        uint128 stake;
        bytes32 purpose;
        uint40 deadline;
    }

    /// @dev An attestation: the bitmap of slices that a member recomputed, and its node key's 65-byte signature (r, s,
    /// v).
    struct Signed {
        uint256 mask;
        bytes signature;
    }

    /// @notice Emitted when a member enrolls or renews its membership with the invitation for `term`.
    event Enrolled(address indexed account, uint8 index, uint24 term, uint32 maxWeight, uint40 expires);
    /// @notice Emitted when `owner` replaces its node key `former`, which is initially the owner itself, with `key`.
    event KeyNamed(address indexed owner, address indexed key, address indexed former);
    /// @notice Emitted when a member sets its multiaddrs.
    event Addressed(address indexed account, bytes addresses);
    /// @notice Emitted when an IDLE member becomes ACTIVE by submitting an update or calling `ready`.
    event Activated(address indexed account, uint32 round);
    /// @notice Emitted when a member leaves.
    event Left(address indexed account, uint32 round);
    /// @notice Emitted when a vote expels `account`.
    /// @param round The first round for which it is not paid.
    /// @param slash Whether its stake is forfeited.
    /// @param banned Whether its update was removed from the current round.
    event Expelled(address indexed account, uint32 round, bool slash, bool banned);
    /// @notice Emitted when a vote lifts the expulsion of `account`, which can then be invited again.
    event Acquitted(address indexed account, uint32 round);
    /// @notice Emitted when a vote ends `round` without a merge, and restores the model of `toRound` (zero for the
    /// genesis).
    event RolledBack(uint32 indexed round, uint32 toRound, bytes32 head);
    /// @notice Emitted when a vote restarts a stopped swarm from its best model.
    event Reopened(uint32 indexed round, bytes32 head, uint32 maxRounds);
    /// @notice Emitted when `advance` marks a member as idle and removes its vote. A member that a merge excludes also
    /// becomes IDLE, but keeps its vote and appears only in {Merged}.
    event Idled(address indexed account, uint32 round);
    /// @notice Emitted when `round` starts to collect updates trained from `head`.
    event Opened(uint32 indexed round, bytes32 head, uint256 waitFor, uint16 threshold);
    /// @notice Emitted when a member submits an update or a mask key, with its optional report on the head.
    event Updated(
        uint32 indexed round,
        address indexed account,
        uint8 index,
        bytes32 digest,
        uint32 weight,
        int64 metric,
        uint8 flags
    );
    /// @notice Emitted when an open round ends. The following closed round accepts updates only from `roster`.
    event Joined(uint32 indexed round, uint256 roster);
    /// @notice Emitted when a closed round times out without the updates of `members`.
    event Failed(uint32 indexed round, uint256 members);
    /// @notice Emitted when a round's inputs are fixed and merging starts.
    event Sealed(uint32 indexed round, bytes32 inputs, uint256 roster, uint8 k);
    /// @notice Emitted when `merged` is accepted as the round's result and becomes the head.
    event Merged(uint32 indexed round, bytes32 merged, uint256 included, uint256 excluded, uint32 parentRound);
    /// @notice Emitted when a round is aborted. The head does not change.
    event Aborted(uint32 indexed round);
    /// @notice Emitted when a round that timed out below its threshold lowers it to `threshold`.
    event Extended(uint32 indexed round, uint16 threshold);
    /// @notice Emitted when the swarm stops.
    event Stopped(uint32 indexed round, StopReason reason, bytes32 head, bytes32 best);
    /// @notice Emitted when a member reports on the final head of a stopped swarm.
    event Reported(bytes32 indexed head, address indexed account, int64 metric, uint8 flags);

    /// @notice The value of `field` in the configuration is invalid.
    error BadConfig(string field);
    /// @notice The call is not allowed in the current phase, `phase`.
    error WrongPhase(Phase phase);
    /// @notice The call is not for the current round, `round`.
    error WrongRound(uint32 round);
    /// @notice `account` is not enrolled.
    error NotAMember(address account);
    /// @notice `account` was invited only as an observer.
    error OnlyObserves(address account);
    /// @notice The membership has expired. A new invitation can renew it.
    error MemberExpired(address account, uint40 expires);
    /// @notice `key` is the caller, is barred, or is or was a member, a node key or the owner of one.
    error KeyTaken(address key);
    /// @notice The caller is a node key, but only its owner may call this function.
    error NotAnOwner(address key);
    /// @notice The consent is not a valid signature by `key` for this owner.
    error NoConsent(address key);
    /// @notice `account` is not on this closed round's roster, or is suspended and may not join yet.
    error SitsOut(address account);
    /// @notice The member is already ACTIVE.
    error AlreadyActive(address account);
    /// @notice The member has already submitted an update in this round.
    error AlreadySubmitted(address account, uint32 round);
    /// @notice The member has already reported on this head.
    error AlreadyReported(address account);
    /// @notice The update's digest is zero.
    error NoDigest();
    /// @notice The weight is not between 1 and `maxWeight`, or a member tried to become an observer without leaving
    /// first.
    error BadWeight(uint32 weight, uint32 maxWeight);
    /// @notice The flags are not between 4 and 7. Zero is also valid, but only with an update.
    error BadFlags(uint8 flags);
    /// @notice The multiaddrs exceed 256 bytes.
    error AddressesTooLong(uint256 length);
    /// @notice No deadline has passed, and no listed member can be marked idle.
    error NothingDue();
    /// @notice The invitation is for `invitee`, which is not the caller.
    error NotInvitee(address invitee);
    /// @notice The invitation is already used or not yet valid. It must have the term `term`.
    error WrongTerm(uint24 term);
    /// @notice The invitation, or the membership that it grants, expired at `until`.
    error InvitationExpired(uint40 until);
    /// @notice The invitation's `purpose` differs from the swarm's.
    error WrongPurpose(bytes32 purpose);
    /// @notice The invitation requires a stake, but the swarm has no treasury.
    error StakeNotAccepted(uint128 stake);
    /// @notice The invitee's `stake` is below the amount that the invitation or the configuration requires.
    error StakeMissing(uint256 stake, uint128 needed);
    /// @notice `account` has been expelled.
    error MemberBarred(address account);
    /// @notice `account` cannot be acquitted, because it is not expelled.
    error NotExpelled(address account);
    /// @notice The kind of vote is unknown, or `arg` is invalid for it.
    error BadVote(uint8 kind, uint32 arg);
    /// @notice The vote does not have the current ballot number, `ballot`.
    error WrongBallot(uint32 ballot);
    /// @notice The vote's deadline has passed.
    error VoteExpired(uint40 deadline);
    /// @notice The signers, not counting the target, are at most half of the voters or fewer than f + 1.
    error TooFewVotes(uint16 signed, uint16 voters);
    /// @notice The model of `round` is not a strict ancestor of the head.
    error NotAnAncestor(uint32 round);
    /// @notice The swarm does not count as abandoned before `until`.
    error NotAbandoned(uint40 until);
    /// @notice The caller has code or is not the transaction's origin. Audits need the signatures in the transaction's
    /// calldata.
    error NotDirect(address sender);
    /// @notice The updates in `banned` were removed by a vote, and must be excluded.
    error BannedIncluded(uint256 banned);
    /// @notice The invitation needs signatures from `kInvite` founders, or from more than half of the voters and at
    /// least f + 1.
    error TooFewInviters(uint16 founders, uint16 members);
    /// @notice All 256 member indexes are in use.
    error SwarmFull();
    /// @notice The excluded members in `strangers` submitted no update in this round.
    error NotOnRoster(uint256 strangers);
    /// @notice The merge includes fewer than half of the updates that are not banned.
    error TooFewIncluded(uint16 included, uint16 floor);
    /// @notice A merge needs exactly `k` slice digests, and an abort needs none.
    error WrongSliceCount(uint256 slices, uint8 k);
    /// @notice An attestation is not an authorized member's signature of exactly this result.
    error NotAuthorised(address signer);
    /// @notice `signer` appears in more than one attestation.
    error DuplicateSigner(address signer);
    /// @notice The mask in the attestation of `signer` contains none of the round's slices.
    error AttestsNothing(address signer);
    /// @notice The abort has fewer than f + 1 attestations.
    error TooFewSigners(uint256 signers, uint8 needed);
    /// @notice The slices in the bitmap `slices` have fewer than f + 1 attestations.
    error NotCovered(uint256 slices);
}
