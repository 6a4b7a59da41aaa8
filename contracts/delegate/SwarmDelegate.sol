// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IERC1271} from "@openzeppelin/contracts/interfaces/IERC1271.sol";
import {ISwarm} from "src/interfaces/ISwarm.sol";
import {ISwarmTypes} from "src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "src/libraries/BitmapLib.sol";
import {SignatureLib} from "src/libraries/SignatureLib.sol";
import {StopLib} from "src/libraries/StopLib.sol";

/// @title SwarmDelegate
/// @notice Represents an inner swarm as one member of an outer swarm, which invites this contract as an owner. One
/// inner member at a time, the speaker, holds the seat and names the node key that acts in the outer swarm.
/// @dev See section 13 of docs/reference/protocol.md. There are no immutables, so all deployments have the same runtime
/// code, which members verify.
///
/// WARNING: Colluding members can keep the seat by naming new node keys. Deploy {SwarmDelegateV2} instead.
contract SwarmDelegate is IERC1271 {
    using BitmapLib for uint256;

    /// @notice The state that an inner member needs to follow the outer swarm.
    struct Seat {
        address inner;
        address outer;
        // The number of inner merges per outer round.
        uint32 rounds;
        // The number of times that the speaker has been replaced.
        uint32 term;
        // The speaker's node key in the inner swarm, or zero if no member is eligible.
        address speaker;
        // The outer model from which the inner swarm trains, or zero before the first call of {begin}.
        bytes32 model;
        // The outer swarm's state at the last call of {begin}.
        uint32 headRound;
        uint32 mergedRounds;
        uint32 maxRounds;
        uint16 included;
        bytes32 best;
        uint32 bestRound;
        // The inner swarm's number of merged rounds at the last call of {begin}.
        uint32 begunAt;
        // The outer swarm's current state, and the delegate's membership in it.
        uint32 round;
        ISwarmTypes.Phase phase;
        address key;
        ISwarmTypes.Status status;
        uint24 enrolments;
        uint40 expires;
        uint32 lastRound;
    }

    /// @notice Emitted when `member` votes to replace the speaker of `term`.
    event Doubted(uint32 indexed term, address indexed member);
    /// @notice Emitted when `speaker` takes the seat and starts `term`.
    event Replaced(uint32 indexed term, address indexed speaker);
    /// @notice Emitted when the inner swarm starts training from the outer model `model`.
    event Begun(uint32 indexed headRound, bytes32 model, uint32 begunAt);

    /// @notice The number of inner merges per outer round is zero.
    error NoRounds();
    /// @notice `account` is not the node key of an enrolled, unexpired inner member that may train.
    error NotAMember(address account);
    /// @notice Only the current speaker, `speaker`, may call this function.
    error NotTheSpeaker(address speaker);
    /// @notice The call is not for the current term, `term`.
    error WrongTerm(uint32 term);
    /// @notice `owner` has already voted against the speaker of this term.
    error DoubtedAlready(address owner);
    /// @notice The outer head is unchanged, or the inner swarm has not finished its rounds.
    error NothingDue();

    ISwarm private _inner;
    uint32 private _rounds;
    uint8 private _f;
    ISwarm private _outer;

    address private _speaker;
    uint32 private _term;
    uint16 private _doubts;
    /// @dev One plus the last term in which each owner voted against the speaker, or zero if it never has.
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

    /// @notice Enrolls the delegate in the outer swarm, or renews its membership. Only the speaker may call this.
    function enrol(ISwarmTypes.Invite calldata invite, bytes[] calldata signatures) external onlySpeaker {
        _outer.enrol(invite, signatures, "");
    }

    /// @notice Makes `key` the delegate's node key in the outer swarm, and revokes the previous key. Only the speaker
    /// may call this.
    function speak(address key, bytes calldata consent) external onlySpeaker {
        _outer.nameKey(key, consent);
    }

    /// @notice Makes the outer swarm's head the model from which the inner swarm trains. Only the speaker may call
    /// this.
    /// @dev The head must differ from the current model. After the first call, the inner swarm must also have completed
    /// its rounds on the current model, have stopped, or have merged nothing from it. The last case lets it skip a
    /// model that was lost with a previous speaker.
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

    /// @notice Votes to replace the speaker of `term`. The caller must be an inner member's node key.
    /// @dev Each owner has one vote per term. A replacement takes f + 1 votes, so at least one is honest.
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

    /// @notice Returns whether `owner` has voted against the speaker of `term` or of a later term.
    function hasDoubted(address owner, uint32 term) public view returns (bool) {
        return _doubted[owner] > term;
    }

    /// @notice Accepts `hash` (ERC-1271) if the owners of more than half of the inner voters, and at least f + 1,
    /// signed it. This lets the inner swarm vote and invite in the outer swarm.
    /// @param signatures The owners' concatenated 65-byte signatures of `hash`.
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

    /// @notice Returns the speaker, the model being trained, and the state of the outer swarm.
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

    /// @dev Returns the stored speaker, or its successor if it has left, been expelled, expired or named another node
    /// key.
    function _currentSpeaker() private view returns (address) {
        address speaker = _speaker;
        ISwarmTypes.MemberView memory m = _inner.memberOf(speaker);
        return m.account == speaker && _takesPart(m) ? speaker : _after(speaker);
    }

    /// @dev Returns the next voter after `former` in cyclic index order, or any eligible member if there is none.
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

    /// @dev Returns whether `m` is enrolled, unexpired and not an observer.
    function _takesPart(ISwarmTypes.MemberView memory m) private view returns (bool) {
        bool enrolled = m.status == ISwarmTypes.Status.IDLE || m.status == ISwarmTypes.Status.ACTIVE;
        return enrolled && m.maxWeight != 0 && block.timestamp <= m.expires;
    }
}
