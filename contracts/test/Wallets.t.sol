// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {MessageHashUtils} from "@openzeppelin/contracts/utils/cryptography/MessageHashUtils.sol";
import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {TypedLib} from "../src/libraries/TypedLib.sol";
import {BaseTest} from "./BaseTest.sol";
import {Multisig, OddWallet} from "./Wallets.sol";

/// @dev Owners and founders that are contracts (EIP-1271).
contract WalletsTest is BaseTest {
    uint256 internal constant NODE = 101;

    /// @dev Two of the accounts 50, 51 and 52, by ascending address.
    Multisig private wallet;
    uint256[] private holders;

    /// @dev The wallet is the third founder.
    function setUp() public {
        address[] memory members = new address[](3);
        for (uint256 i; i < 3; ++i) {
            members[i] = account(50 + i);
        }
        wallet = new Multisig(members, 2);
        holders = ascending(50, 51);
        ISwarmTypes.Config memory c = baseConfig(4);
        c.founders[2] = address(wallet);
        start(c);
    }

    function ascending(uint256 a, uint256 b) private pure returns (uint256[] memory) {
        return account(a) < account(b) ? list(a, b) : list(b, a);
    }

    function hashOf(bytes32 structHash) private view returns (bytes32) {
        return MessageHashUtils.toTypedDataHash(swarm.domainSeparator(), structHash);
    }

    /// @dev The wallet's signature, by these of its keys.
    function byWallet(bytes32 structHash, uint256[] memory who) private view returns (bytes memory s) {
        s = abi.encodePacked(wallet);
        for (uint256 i; i < who.length; ++i) {
            s = abi.encodePacked(s, signed(who[i], structHash));
        }
    }

    function perform(bytes memory call) private {
        vm.prank(account(52));
        wallet.perform(address(swarm), call);
    }

    function enrolWallet() private {
        ISwarmTypes.Invite memory invite = inviteFor(address(wallet));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        perform(abi.encodeCall(swarm.enrol, (invite, s, ADDRESSES)));
    }

    /* MEMBERS */

    function testWalletCanEnrolTrainAndLeave() public {
        perform(abi.encodeCall(swarm.nameKey, (account(NODE), consentOf(NODE, address(wallet)))));
        enrolWallet();
        ISwarmTypes.MemberView memory m = swarm.memberOf(address(wallet));
        vm.assertEq(m.account, account(NODE));
        vm.assertEq(m.owner, address(wallet));
        vm.assertEq(m.index, 4);
        submitAll(4, 0);
        submit(NODE);
        bytes32[] memory slices = slicesOf(1, swarm.state().k);
        ISwarmTypes.Signed[] memory s = attestations(list(0, NODE), 0, mergedOf(1), slices);
        direct().finalize(1, 0, mergedOf(1), slices, s);
        vm.assertEq(swarm.result(1).included, 31);
        perform(abi.encodeCall(swarm.leave, ()));
        vm.assertEq(uint256(swarm.memberOf(account(NODE)).status), uint256(ISwarmTypes.Status.NONE));
    }

    function testWalletVoteNeedsEnoughKeyHolders() public {
        enrolWallet();
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 3));
        s[2] = byWallet(TypedLib.vote(vote), list(50));
        vm.expectRevert(tooFewVotes(2, 5));
        direct().execute(vote, s);
        s[2] = byWallet(TypedLib.vote(vote), holders);
        direct().execute(vote, s);
        phaseIs(ISwarmTypes.Phase.STOPPED);
    }

    function testWalletCannotVoteOnOwnExpulsion() public {
        enrolWallet();
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.EXPEL, address(wallet), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 3));
        bytes memory last = s[2];
        s[2] = byWallet(TypedLib.vote(vote), holders);
        vm.expectRevert(tooFewVotes(2, 5));
        direct().execute(vote, s);
        s[2] = last;
        direct().execute(vote, s);
        // The expelled wallet can no longer invite.
        invitesWith(byWallet(TypedLib.invite(inviteFor(account(5))), holders), false);
    }

    /* FOUNDERS */

    /// @dev Tries an invitation with this signature and that of founder 0.
    function invitesWith(bytes memory signature, bool enough) private {
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        s[1] = signature;
        if (!enough) refuses(ISwarmTypes.TooFewInviters.selector, 1, 1);
        vm.prank(account(5));
        // Caps the gas that a wallet can burn.
        swarm.enrol{gas: 30_000_000}(invite, s, "");
    }

    function testWalletInvitationNeedsValidMultisigSignature() public {
        bytes32 body = TypedLib.invite(inviteFor(account(5)));
        invitesWith(byWallet(body, list(51)), false);
        invitesWith(byWallet(body, list(holders[1], holders[0])), false);
        invitesWith(byWallet(body, ascending(50, 9)), false);
        invitesWith(byWallet(keccak256("another"), holders), false);
        invitesWith(byWallet(body, holders), true);
    }

    /// @dev A key holder cannot sign as the wallet, and other addresses cannot pose as wallets.
    function testRejectsSignatureAttributedToWrongAddress() public {
        bytes32 body = TypedLib.invite(inviteFor(account(5)));
        invitesWith(signed(50, body), false);
        invitesWith(abi.encodePacked(account(1), signed(50, body)), false);
        invitesWith(abi.encodePacked(account(1), signed(1, body)), false);
        invitesWith(abi.encodePacked(account(1)), false);
        invitesWith(abi.encodePacked(swarm, signed(1, body)), false);
        invitesWith(abi.encodePacked(address(4), signed(1, body)), false);
        invitesWith(signed(1, body), true);
    }

    /* MALFORMED AND LYING CONTRACTS */

    function odd(OddWallet.Answer answer) private returns (OddWallet found) {
        found = new OddWallet();
        found.set(answer);
        ISwarmTypes.Config memory c = baseConfig(4);
        c.founders[2] = address(found);
        start(c);
    }

    function testWalletMustReturnExactMagicValue() public {
        for (uint256 i = 1; i <= uint256(type(OddWallet.Answer).max); ++i) {
            invitesWith(abi.encodePacked(odd(OddWallet.Answer(i)), "whatever"), false);
        }
        invitesWith(abi.encodePacked(odd(OddWallet.Answer.YES), "whatever"), true);
    }

    function testWalletThatAcceptsEverythingCountsOnce() public {
        OddWallet yes = odd(OddWallet.Answer.YES);
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        bytes[] memory s = new bytes[](3);
        s[0] = abi.encodePacked(yes, "one");
        s[1] = abi.encodePacked(yes, "other");
        s[2] = abi.encodePacked(new OddWallet(), "a stranger");
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 0);
        vm.prank(account(5));
        swarm.enrol(invite, s, "");
    }

    /// @dev Any 65-byte signature is treated as ECDSA, even if it starts with a wallet's address.
    function testWalletSignatureNeedsFullAddressAndLengthOtherThan65() public {
        OddWallet yes = odd(OddWallet.Answer.YES);
        invitesWith(abi.encodePacked(yes, new bytes(45)), false);
        invitesWith(abi.encodePacked(bytes19(bytes20(address(yes)))), false);
        invitesWith("", false);
        invitesWith(abi.encodePacked(yes), true);
    }
}
