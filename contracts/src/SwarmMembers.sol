// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {MessageHashUtils} from "@openzeppelin/contracts/utils/cryptography/MessageHashUtils.sol";
import {SwarmRounds} from "./SwarmRounds.sol";
import {ISwarmCouncil} from "./interfaces/ISwarmCouncil.sol";
import {ISwarmTreasury} from "./interfaces/ISwarmTreasury.sol";
import {BitmapLib} from "./libraries/BitmapLib.sol";
import {SignatureLib} from "./libraries/SignatureLib.sol";
import {StopLib} from "./libraries/StopLib.sol";
import {TypedLib} from "./libraries/TypedLib.sol";

/// @title SwarmMembers
/// @dev Manages enrollment, node keys, network addresses and departures. See section 4 of the protocol.
///
/// Member records are stored by node key, and expulsions by owner. The two are the same address until the owner calls
/// {nameKey}.
abstract contract SwarmMembers is SwarmRounds, ISwarmCouncil {
    using BitmapLib for uint256;

    /// @inheritdoc ISwarmCouncil
    function enrol(Invite calldata invite, bytes[] calldata signatures, bytes calldata addresses) external {
        address account = _ownAccount();
        if (_expulsions[msg.sender].round != 0) revert MemberBarred(msg.sender);
        Round memory r = _round;
        Member memory m = _members[account];
        _checkInvite(invite, m.term);
        _checkInviters(invite, signatures);
        _checkStake(invite.stake);
        if (m.standing == Status.NONE) {
            m.index = _take(account, m);
            m.standing = Status.IDLE;
        } else if (invite.maxWeight == 0 && m.maxWeight != 0) {
            // The round may be waiting for this member's update, so it must leave before it becomes an observer.
            revert BadWeight(0, m.maxWeight);
        }
        // Advancing the term prevents a replay of the invitation.
        m.term = invite.term + 1;
        m.maxWeight = invite.maxWeight;
        m.expires = invite.expires;
        m.seq = _countedFrom(r);
        _members[account] = m;
        if (invite.maxWeight != 0) {
            _active |= BitmapLib.single(m.index);
            _voters |= BitmapLib.single(m.index);
            if (r.number == 1 && r.phase == Phase.COLLECTING) _waitFor |= BitmapLib.single(m.index);
        }
        emit Enrolled(account, m.index, invite.term, invite.maxWeight, invite.expires);
        _setAddresses(account, addresses);
    }

    /// @inheritdoc ISwarmCouncil
    function nameKey(address key, bytes calldata consent) external {
        address former = _ownAccount();
        Member memory k = _members[key];
        // Invariant: a node key has one owner forever, and was never a member or the owner of another key.
        if (k.term != 0 || k.owned || k.standing != Status.NONE || _keyOf[key] != address(0) || key == msg.sender) {
            revert KeyTaken(key);
        }
        bytes32 hash = MessageHashUtils.toTypedDataHash(_domain(), TypedLib.nodeKey(msg.sender));
        if (key == address(0) || SignatureLib.keyOf(hash, consent) != key) revert NoConsent(key);
        Member memory m = _members[former];
        if (m.standing == Status.IDLE) {
            // The report marker moves to the new key with `m`, so that the report appears at only one index.
            (_members[former].standing, _members[former].reported) = (Status.NONE, 0);
            _handOver(m, key);
        }
        _replacements[former] = Replacement(_round.number, uint40(block.timestamp));
        m.owned = true;
        _members[key] = m;
        _keyOf[msg.sender] = key;
        _ownerOf[key] = msg.sender;
        emit KeyNamed(msg.sender, key, former);
    }

    /// @inheritdoc ISwarmCouncil
    function setAddresses(bytes calldata addresses) external {
        if (_members[msg.sender].standing != Status.IDLE) revert NotAMember(msg.sender);
        _setAddresses(msg.sender, addresses);
    }

    /// @inheritdoc ISwarmCouncil
    function ready() external {
        Round memory r = _round;
        Member memory m = _authorised(msg.sender);
        if (_active.has(m.index)) revert AlreadyActive(msg.sender);
        _activate(m.index, r.number);
        _members[msg.sender].seq = _countedFrom(r);
    }

    /// @inheritdoc ISwarmCouncil
    function leave() external {
        address account = _ownAccount();
        Member memory m = _members[account];
        if (m.standing != Status.IDLE) revert NotAMember(account);
        Round memory r = _round;
        _members[account].standing = Status.NONE;
        _release(m.index);
        emit Left(account, r.number);
        _sealIfComplete(r, _tally);
    }

    /* SHARED */

    /// @dev Returns the owner that named `account` as its node key, or else `account` itself.
    function _owner(address account) internal view returns (address) {
        return _members[account].owned ? _ownerOf[account] : account;
    }

    /// @dev Returns the current node key of `owner`, or `owner` itself if it has named none.
    function _accountOf(address owner) internal view returns (address) {
        address key = _keyOf[owner];
        return key == address(0) ? owner : key;
    }

    /// @dev Identifies the owners that signed `hash`. Invalid signatures are ignored, and duplicates count once.
    /// @return signed The bitmap of authorized voters whose owners signed.
    /// @return founders The bitmap of founders that signed and are not expelled, by position in the list of founders.
    function _signers(bytes32 hash, bytes[] calldata signatures)
        internal
        view
        returns (uint256 signed, uint256 founders)
    {
        for (uint256 i; i < signatures.length; ++i) {
            address signer = SignatureLib.accountOf(hash, signatures[i]);
            Member memory m = _members[signer];
            // A named node key cannot vote or invite, even if it is a founder. An expulsion applies to the key's owner,
            // so it could not revoke the key's rights as a founder.
            if (m.owned) continue;
            uint256 position = _founderPosition[signer];
            if (position != 0 && _expulsions[signer].round == 0) founders |= 1 << (position - 1);
            if (m.standing != Status.IDLE) m = _members[_accountOf(signer)];
            if (_isAuthorised(m)) signed |= BitmapLib.single(m.index);
        }
        signed &= _voters;
    }

    /// @dev Returns whether `signed` is more than half of `voters` and at least f + 1.
    ///
    /// Invariant: f colluding members decide nothing, even if they become the majority because others leave, expire or
    /// are marked idle.
    function _decides(uint16 signed, uint16 voters) internal view returns (bool) {
        return signed > F && StopLib.majority(signed, voters);
    }

    /* INTERNAL */

    /// @dev Returns the caller's node key. Reverts if the caller is itself the node key of another owner.
    function _ownAccount() private view returns (address) {
        if (_members[msg.sender].owned) revert NotAnOwner(msg.sender);
        return _accountOf(msg.sender);
    }

    /// @dev Transfers an enrolled member to `key`. Modifies `m`, which the caller must store.
    ///
    /// The key normally inherits the member's index. If that index has submitted in this round or is on a closed
    /// round's roster, it must keep identifying the former key until the next round, so the new key gets a new index.
    function _handOver(Member memory m, address key) private {
        bool closed = _tally.closed;
        if (_missing.has(m.index) && !(closed && _waitFor.has(m.index))) {
            _accountAt[m.index] = key;
            return;
        }
        uint256 was = BitmapLib.single(m.index);
        (bool active, bool votes) = (_active & was != 0, _voters & was != 0);
        // The former key's masked update is missing or may be garbage. Suspend the new key, and carry over any earlier
        // suspension, so that a member cannot disrupt one closed round after another by changing keys.
        bool out = closed || _out & was != 0;
        _release(m.index);
        m.index = _free(key);
        if (active) _active |= BitmapLib.single(m.index);
        if (votes) _voters |= BitmapLib.single(m.index);
        if (out) _sitOut(BitmapLib.single(m.index));
    }

    /// @dev Assigns an index to an enrolling member. A member that left during the current round gets its index back.
    function _take(address account, Member memory m) private returns (uint8 index) {
        if (m.term != 0 && _freed.has(m.index) && _accountAt[m.index] == account) {
            _freed &= ~BitmapLib.single(m.index);
            return m.index;
        }
        return _free(account);
    }

    /// @dev Assigns the lowest unused index to `account`. Reverts if all 256 are held.
    function _free(address account) private returns (uint8 index) {
        if (_held == type(uint256).max) revert SwarmFull();
        index = _held.lowestMissing();
        _held |= BitmapLib.single(index);
        _accountAt[index] = account;
    }

    /// @dev Reverts unless `invite` names the caller, its current `term` and this swarm's purpose, and has not expired.
    function _checkInvite(Invite calldata invite, uint24 term) private view {
        if (invite.invitee != msg.sender) revert NotInvitee(invite.invitee);
        if (invite.term != term) revert WrongTerm(term);
        if (block.timestamp > invite.deadline) revert InvitationExpired(invite.deadline);
        if (block.timestamp > invite.expires) revert InvitationExpired(invite.expires);
        if (invite.purpose != PURPOSE) revert WrongPurpose(invite.purpose);
    }

    /// @dev Reverts unless `K_INVITE` founders, or enough voters to satisfy {_decides}, signed `invite`.
    function _checkInviters(Invite calldata invite, bytes[] calldata signatures) private view {
        bytes32 hash = MessageHashUtils.toTypedDataHash(_domain(), TypedLib.invite(invite));
        (uint256 signed, uint256 founders) = _signers(hash, signatures);
        uint16 members = signed.count();
        if (founders.count() < K_INVITE && !_decides(members, _voters.count())) {
            revert TooFewInviters(founders.count(), members);
        }
    }

    /// @dev Reverts unless the caller's stake covers both `asked` and `MIN_STAKE`.
    function _checkStake(uint128 asked) private view {
        uint128 needed = asked > MIN_STAKE ? asked : MIN_STAKE;
        if (needed == 0) return;
        if (TREASURY == address(0)) revert StakeNotAccepted(needed);
        uint256 stake = ISwarmTreasury(TREASURY).stakeOf(msg.sender);
        if (stake < needed) revert StakeMissing(stake, needed);
    }

    function _setAddresses(address account, bytes calldata addresses) private {
        if (addresses.length > 256) revert AddressesTooLong(addresses.length);
        _addresses[account] = addresses;
        emit Addressed(account, addresses);
    }
}
