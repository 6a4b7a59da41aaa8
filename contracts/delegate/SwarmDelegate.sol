// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IERC1271} from "@openzeppelin/contracts/interfaces/IERC1271.sol";
import {ISwarm} from "src/interfaces/ISwarm.sol";
import {ISwarmTypes} from "src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "src/libraries/BitmapLib.sol";
import {SignatureLib} from "src/libraries/SignatureLib.sol";
import {StopLib} from "src/libraries/StopLib.sol";

/// @title An inner swarm as one member of an outer one (section 13 of docs/protocol.md).
/// @notice It is the owner that the outer swarm invites. One inner member at a time, the speaker, names its node key there.
/// @dev Nothing is immutable, so that all delegates have the same code, which members compare.
contract SwarmDelegate is IERC1271 {
    using BitmapLib for uint256;

    /// @notice All that an inner member has to know of the outer swarm.
    struct Seat {
        address inner;
        address outer;
        // Inner merges between two outer ones.
        uint32 rounds;
        // How often the speaker was replaced.
        uint32 term;
        // Its node key in the inner swarm; 0: that has no members.
        address speaker;
        // The outer model that the inner swarm trains from; 0: none yet.
        bytes32 model;
        // Of the outer swarm when that was its head.
        uint32 headRound;
        uint32 mergedRounds;
        uint32 maxRounds;
        uint16 included;
        bytes32 best;
        uint32 bestRound;
        // The inner swarm's merged rounds then.
        uint32 begunAt;
        // The outer swarm now, and the delegate in it.
        uint32 round;
        ISwarmTypes.Phase phase;
        address key;
        ISwarmTypes.Status status;
        uint24 enrolments;
        uint40 expires;
        uint32 lastRound;
    }

    event Doubted(uint32 indexed term, address indexed member);
    event Replaced(uint32 indexed term, address indexed speaker);
    event Begun(uint32 indexed headRound, bytes32 model, uint32 begunAt);

    error NoRounds();
    error NotAMember(address account);
    error NotTheSpeaker(address speaker);
    error WrongTerm(uint32 term);
    error DoubtedAlready(address owner);
    error NothingDue();

    ISwarm private _inner;
    uint32 private _rounds;
    uint8 private _f;
    ISwarm private _outer;

    address private _speaker;
    uint32 private _term;
    uint16 private _doubts;
    /// @dev By owner: one more than the last term whose speaker it doubted.
    mapping(address => uint32) private _doubted;

    bytes32 private _model;
    uint32 private _headRound;
    uint32 private _mergedRounds;
    uint32 private _maxRounds;
    uint16 private _included;
    uint32 private _begunAt;
    uint32 private _bestRound;
    bytes32 private _best;

    constructor(ISwarm inner, ISwarm outer, uint32 rounds) {
        if (rounds == 0) revert NoRounds();
        (_inner, _outer, _rounds, _f) = (inner, outer, rounds, inner.config().f);
    }

    modifier onlySpeaker() {
        address speaker = _currentSpeaker();
        if (msg.sender != speaker) revert NotTheSpeaker(speaker);
        _speaker = speaker;
        _;
    }

    /// @notice By the speaker: join the outer swarm, or renew the terms there.
    function enrol(ISwarmTypes.Invite calldata invite, bytes[] calldata signatures) external onlySpeaker {
        _outer.enrol(invite, signatures, "");
    }

    /// @notice By the speaker: this new key signs in the outer swarm from now on, and the former one nothing any more.
    function speak(address key, bytes calldata consent) external onlySpeaker {
        _outer.nameKey(key, consent);
    }

    /// @notice By the speaker: the inner swarm trains from the outer head, when that is a new one and the inner swarm has had its
    /// rounds on the last, or has stopped; or has merged nothing of the last, which may be gone with a speaker.
    function begin() external onlySpeaker {
        ISwarmTypes.View memory inner = _inner.state();
        ISwarmTypes.View memory outer = _outer.state();
        bool due = _model == 0 || inner.phase == ISwarmTypes.Phase.STOPPED
            || inner.mergedRounds >= uint256(_begunAt) + _rounds || inner.mergedRounds == _begunAt;
        if (!due || outer.head == _model) revert NothingDue();
        (_model, _headRound, _mergedRounds) = (outer.head, outer.headRound, outer.mergedRounds);
        (_maxRounds, _included, _begunAt) = (outer.maxRounds, outer.included.count(), inner.mergedRounds);
        (_best, _bestRound) = (outer.best, outer.bestRound);
        emit Begun(outer.headRound, outer.head, inner.mergedRounds);
    }

    /// @notice By an inner member's node key: the speaker of this term is gone, or does not do its part. When f + 1 owners have
    /// said so, of whom one is honest, the next member is the speaker.
    function doubt(uint32 term) external {
        ISwarmTypes.MemberView memory m = _inner.memberOf(msg.sender);
        if (m.account != msg.sender || !_takesPart(m)) revert NotAMember(msg.sender);
        if (term != _term) revert WrongTerm(_term);
        if (hasDoubted(m.owner, term)) revert DoubtedAlready(m.owner);
        _doubted[m.owner] = term + 1;
        emit Doubted(term, msg.sender);
        if (++_doubts <= _f) return;
        (_speaker, _term, _doubts) = (_after(_currentSpeaker()), term + 1, 0);
        emit Replaced(term + 1, _speaker);
    }

    /// @notice Whether an inner owner has doubted the speaker of this term, or a later one.
    function hasDoubted(address owner, uint32 term) public view returns (bool) {
        return _doubted[owner] > term;
    }

    /// @notice The delegate signs what the inner swarm could decide: so it votes and invites in the outer one.
    /// @param signatures of the same hash by more than half of the inner voters' owners, and f + 1 at least; 65 bytes each.
    function isValidSignature(bytes32 hash, bytes calldata signatures) external view returns (bytes4) {
        uint256 signed;
        for (uint256 at; at + 65 <= signatures.length; at += 65) {
            address signer = SignatureLib.keyOf(hash, signatures[at:at + 65]);
            ISwarmTypes.MemberView memory m = _inner.memberOf(signer);
            if (m.owner == signer && _takesPart(m)) signed |= BitmapLib.single(m.index);
        }
        uint256 voters = _inner.state().voters;
        uint16 count = (signed & voters).count();
        return count > _f && StopLib.majority(count, voters.count()) ? this.isValidSignature.selector : bytes4(0);
    }

    /// @notice Who speaks, what is trained from, and how the outer swarm stands.
    function seat() external view returns (Seat memory s) {
        (s.inner, s.outer, s.rounds) = (address(_inner), address(_outer), _rounds);
        (s.term, s.speaker, s.model, s.begunAt) = (_term, _currentSpeaker(), _model, _begunAt);
        (s.headRound, s.mergedRounds, s.maxRounds, s.included) = (_headRound, _mergedRounds, _maxRounds, _included);
        (s.best, s.bestRound) = (_best, _bestRound);
        (s.round, s.phase) = _outer.progress();
        ISwarmTypes.MemberView memory m = _outer.memberOf(address(this));
        (s.key, s.status, s.enrolments, s.expires) = (m.account, m.status, m.term, m.expires);
        s.lastRound = m.lastRound;
    }

    /// @dev One that has left, was expelled, is past its time or has another node key is none any more.
    function _currentSpeaker() private view returns (address) {
        address speaker = _speaker;
        ISwarmTypes.MemberView memory m = _inner.memberOf(speaker);
        return m.account == speaker && _takesPart(m) ? speaker : _after(speaker);
    }

    /// @return next the member after this one by their indexes, in a ring. Those that the inner swarm has given up waiting for
    /// come only if there is no other.
    function _after(address former) private view returns (address next) {
        ISwarmTypes.View memory v = _inner.state();
        uint256 count = v.members.length;
        uint256 first;
        for (uint256 i; i < count; ++i) {
            if (v.members[i].account == former) first = i + 1;
        }
        for (uint256 i; i < count; ++i) {
            ISwarmTypes.MemberView memory m = v.members[(first + i) % count];
            if (!_takesPart(m)) continue;
            if (m.account != former && v.voters.has(m.index)) return m.account;
            if (next == address(0)) next = m.account;
        }
    }

    function _takesPart(ISwarmTypes.MemberView memory m) private view returns (bool) {
        bool enrolled = m.status == ISwarmTypes.Status.IDLE || m.status == ISwarmTypes.Status.ACTIVE;
        return enrolled && m.maxWeight != 0 && block.timestamp <= m.expires;
    }
}
