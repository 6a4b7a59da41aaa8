// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {MessageHashUtils} from "@openzeppelin/contracts/utils/cryptography/MessageHashUtils.sol";
import {SwarmConfig} from "./SwarmConfig.sol";
import {SwarmCouncil} from "./SwarmCouncil.sol";
import {SwarmRounds} from "./SwarmRounds.sol";
import {ISwarmRounds} from "./interfaces/ISwarmRounds.sol";
import {BitmapLib} from "./libraries/BitmapLib.sol";
import {ConfigLib} from "./libraries/ConfigLib.sol";
import {CoverageLib} from "./libraries/CoverageLib.sol";
import {SignatureLib} from "./libraries/SignatureLib.sol";
import {StopLib} from "./libraries/StopLib.sol";
import {TypedLib} from "./libraries/TypedLib.sol";

/// @title Swarm
/// @notice Coordinates the training rounds of one swarm. Start with {ISwarm} for an overview and the terminology.
/// @dev Implements {ISwarmRounds}, and delegates all other calls to {SwarmCouncil}. Submitting an update does not
/// iterate over the members, so its gas cost does not grow with the swarm. See sections 4 and 5 of the protocol.
contract Swarm is SwarmRounds, ISwarmRounds {
    using BitmapLib for uint256;

    /// @dev The implementation of {ISwarmCouncil}. The constructor deploys it, and it cannot be replaced.
    address private immutable COUNCIL;

    /// @dev Validates `c`, deploys the council and opens round 1. Founders must be distinct and nonzero.
    /// @param random A value that was never used before. It keeps the salt unique on chains whose `blockhash` returns
    /// zero.
    constructor(Config memory c, bytes32 random)
        SwarmConfig(c, keccak256(abi.encode(c.genesis, random, block.timestamp, blockhash(block.number - 1))))
    {
        ConfigLib.check(c);
        COUNCIL = address(new SwarmCouncil(ConfigLib.toWords(c), SALT));
        _config = abi.encode(c);
        for (uint256 i; i < c.founders.length; ++i) {
            address founder = c.founders[i];
            if (founder == address(0) || _founderPosition[founder] != 0) revert BadConfig("founders");
            _founderPosition[founder] = i + 1;
        }
        _lineage.maxRounds = c.maxRounds;
        _quietSince = uint40(block.timestamp);
        Round memory r;
        _open(r, 0, c.initialMembers, false);
    }

    /// @dev Delegates the call to the council, and returns or reverts with its output.
    fallback() external {
        address council = COUNCIL;
        assembly ("memory-safe") {
            let data := mload(64)
            calldatacopy(data, 0, calldatasize())
            let done := delegatecall(gas(), council, data, calldatasize(), 0, 0)
            returndatacopy(data, 0, returndatasize())
            if done { return(data, returndatasize()) }
            revert(data, returndatasize())
        }
    }

    /// @inheritdoc ISwarmRounds
    function submitUpdate(uint32 round, bytes32 digest, uint32 weight, int64 metric, uint8 flags) external {
        Round memory r = _round;
        if (r.phase != Phase.COLLECTING) revert WrongPhase(r.phase);
        if (r.number != round) revert WrongRound(r.number);
        Member memory m = _authorised(msg.sender);
        if (m.lastRound == round) revert AlreadySubmitted(msg.sender, round);
        if (weight == 0 || weight > m.maxWeight) revert BadWeight(weight, m.maxWeight);
        if (digest == 0) revert NoDigest();
        Tally memory t = _tally;
        bool closed = t.closed;
        if (MASK_GROUP != 0) _checkTurn(r, m.index, closed);
        if (!_active.has(m.index)) _activate(m.index, round);

        m.lastRound = round;
        m.submittedAs = m.index;
        m.seq = _countedFrom(r);
        m.weight = weight;
        if (_tallied(t, m, metric, flags)) m.reported = _reportKey(round, false);
        _members[msg.sender] = m;
        if (MASK_GROUP != 0 && !closed) _maskKeys[msg.sender] = digest;
        else _digests[msg.sender] = digest;
        _inputs = TypedLib.nextInputs(_inputs, msg.sender, m.index, digest, weight);
        uint256 missing = _missing & ~BitmapLib.single(m.index);
        _missing = missing;
        _tally = t;
        ++r.count;
        _schedule(r, t);
        emit Updated(round, msg.sender, m.index, digest, weight, metric, flags);
        _trySeal(r, t, missing);
        _round = r;
    }

    /// @inheritdoc ISwarmRounds
    function advance(uint8[] calldata idle) external {
        Round memory r = _round;
        bool changed = _idle(r, idle);
        if (r.phase == Phase.COLLECTING) {
            Tally memory t = _tally;
            if (_trySeal(r, t, _missing)) {
                changed = true;
            } else if (t.closed) {
                if (block.timestamp >= uint256(r.openedAt) + GRACE) {
                    _endClosed(r, t);
                    changed = true;
                }
            } else if (r.extendAt != 0 && block.timestamp >= r.extendAt) {
                _extend(r, t);
                changed = true;
            }
            _round = r;
        } else if (r.phase == Phase.MERGING && block.timestamp >= uint256(r.sealedAt) + MERGE_TIMEOUT) {
            _abort(r, 0);
            changed = true;
        }
        if (!changed) revert NothingDue();
    }

    /// @inheritdoc ISwarmRounds
    function finalize(
        uint32 round,
        uint256 excluded,
        bytes32 merged,
        bytes32[] calldata slices,
        Signed[] calldata signatures
    ) external direct {
        Round memory r = _round;
        if (r.phase != Phase.MERGING) revert WrongPhase(r.phase);
        if (r.number != round) revert WrongRound(r.number);
        uint256 submitted = ~_missing;
        // Only submitted updates can be excluded, and every banned update must be.
        if (!submitted.covers(excluded)) revert NotOnRoster(excluded & ~submitted);
        uint256 banned = _bannedNow(_tally);
        if (!excluded.covers(banned)) revert BannedIncluded(banned & ~excluded);
        if (slices.length != (merged == 0 ? 0 : r.k)) revert WrongSliceCount(slices.length, r.k);
        (uint256[] memory levels, uint256 signers) = _checkAttestations(round, excluded, merged, slices, signatures);
        if (merged == 0) {
            if (signatures.length <= F) revert TooFewSigners(signatures.length, F + 1);
            _abort(r, excluded & ~banned);
            return;
        }
        // Invariant: f + 1 members attest to every slice, so at least one honest member has recomputed it.
        uint256 covered = CoverageLib.covered(levels, r.k);
        if (covered != CoverageLib.all(r.k)) revert NotCovered(CoverageLib.all(r.k) & ~covered);
        // Invariant: a merge includes at least half of the updates that are not banned.
        uint16 included = (submitted & ~excluded).count();
        uint16 floor = StopLib.floorOfIncluded(r.count - banned.count());
        if (included < floor) revert TooFewIncluded(included, floor);
        _accept(r, submitted & ~excluded, excluded, merged, signers);
    }

    /// @inheritdoc ISwarmRounds
    function report(int64 metric, uint8 flags) external {
        Round memory r = _round;
        if (r.phase != Phase.STOPPED) revert WrongPhase(r.phase);
        Member memory m = _authorised(msg.sender);
        Lineage memory l = _lineage;
        uint32 key = _reportKey(r.number, l.headRound == r.number);
        if (m.reported == key) revert AlreadyReported(msg.sender);
        Tally memory t = _tally;
        if (!_tallied(t, m, metric, flags)) revert BadFlags(flags);
        _members[msg.sender].reported = key;
        _tally = t;
        emit Reported(_modelOf(l.headRound), msg.sender, metric, flags);
        _judge(t, l);
    }

    /// @inheritdoc ISwarmRounds
    function version() external pure returns (uint256) {
        return 3;
    }

    /// @inheritdoc ISwarmRounds
    function progress() external view returns (uint32 round, Phase phase) {
        return (_round.number, _round.phase);
    }

    /* INTERNAL */

    /// @dev Enforces who may submit under secure aggregation. A closed round accepts only its roster. An open round
    /// accepts a suspended member only after `COLLECT_TIMEOUT`, so that it joins only if the others have not sufficed.
    function _checkTurn(Round memory r, uint8 index, bool closed) private view {
        bool sitsOut =
            closed ? !_waitFor.has(index) : _out.has(index) && block.timestamp < uint256(r.openedAt) + COLLECT_TIMEOUT;
        if (sitsOut) revert SitsOut(msg.sender);
    }

    /// @dev Records the result and makes it the head. Then opens the next round, or stops after `maxRounds` merges.
    /// Either step leaves the MERGING phase, so a round has at most one result.
    function _accept(Round memory r, uint256 included, uint256 excluded, bytes32 merged, uint256 signers) private {
        Lineage memory l = _lineage;
        Result storage result = _results[r.number];
        result.merged = merged;
        result.included = included;
        result.parentRound = l.headRound;
        result.blockNumber = uint64(block.number);
        result.timestamp = uint40(block.timestamp);
        if (TREASURY != address(0)) {
            result.inputs = _inputs;
            result.attesters = signers;
        }
        emit Merged(r.number, merged, included, excluded, l.headRound);
        l.headRound = r.number;
        ++l.mergedRounds;
        _lineage = l;
        _quietSince = uint40(block.timestamp);
        // Excluded members become IDLE, but remain voters.
        if (excluded != 0) _active &= ~excluded;
        if (l.mergedRounds < l.maxRounds) {
            _openNext(r);
        } else {
            // Discard the reports, which were about the previous head. Keep the fields that determine the roster.
            _tally = Tally(_tally.threshold, _tally.banned, 0, 0, 0, 0, 0, _tally.closed);
            _stop(r, StopReason.MAX_ROUNDS);
            _round = r;
        }
    }

    /// @dev Verifies that each signature is from a different authorized member, and covers this result and the stored
    /// inputs.
    /// @return levels Element i is the bitmap of slices that more than i signers attested to.
    /// @return signers The bitmap of the signers' indexes.
    function _checkAttestations(
        uint32 round,
        uint256 excluded,
        bytes32 merged,
        bytes32[] calldata slices,
        Signed[] calldata signatures
    ) private view returns (uint256[] memory levels, uint256 signers) {
        levels = new uint256[](uint256(F) + 1);
        bytes32 domain = _domain();
        bytes32 inputs = _inputs;
        bytes32 packed = keccak256(abi.encodePacked(slices));
        for (uint256 i; i < signatures.length; ++i) {
            uint256 mask = signatures[i].mask;
            bytes32 body = TypedLib.attestation(round, inputs, excluded, merged, packed, mask);
            address signer = SignatureLib.keyOf(MessageHashUtils.toTypedDataHash(domain, body), signatures[i].signature);
            Member memory m = _members[signer];
            if (!_isAuthorised(m)) revert NotAuthorised(signer);
            if (signers.has(m.index)) revert DuplicateSigner(signer);
            // Attesters can earn a bonus, so each must attest to at least one slice.
            if (merged != 0 && mask & CoverageLib.all(uint8(slices.length)) == 0) revert AttestsNothing(signer);
            signers |= BitmapLib.single(m.index);
            CoverageLib.add(levels, mask);
        }
    }

    /// @dev Makes the listed voters IDLE and removes their votes if they have expired or missed `MAX_MISSED`
    /// consecutive sealed rounds. A suspended member is removed only if it has expired.
    /// @return changed Whether any voter was removed.
    function _idle(Round memory r, uint8[] calldata indexes) private returns (bool changed) {
        uint256 voters = _voters; // Every ACTIVE member is a voter.
        uint256 sitOut = MASK_GROUP == 0 ? 0 : _out;
        uint256 idle;
        for (uint256 i; i < indexes.length; ++i) {
            uint256 index = BitmapLib.single(indexes[i]);
            if (voters & ~idle & index == 0) continue;
            address account = _accountAt[indexes[i]];
            Member memory m = _members[account];
            bool missed = r.sealedRounds >= uint256(m.seq) + MAX_MISSED && !sitOut.has(indexes[i]);
            if (!missed && block.timestamp <= m.expires) continue;
            idle |= index;
            emit Idled(account, r.number);
        }
        if (idle == 0) return false;
        _voters = voters & ~idle;
        _active &= ~idle;
        return true;
    }

    /// @dev Adds the validation report in `metric` and `flags` to `t`, which the caller must store. Returns false if
    /// `flags` is zero, which means that there is no report.
    function _tallied(Tally memory t, Member memory m, int64 metric, uint8 flags) private pure returns (bool) {
        if (flags == 0) return false;
        if (flags & 4 == 0 || flags > 7) revert BadFlags(flags);
        ++t.reports;
        if (flags & 1 != 0) ++t.reached;
        if (flags & 2 != 0) ++t.improved;
        t.metricSum += int128(metric) * int128(uint128(m.weight));
        t.metricWeight += m.weight;
        return true;
    }
}
