// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev f parties can neither admit members nor pass votes, whatever happens to the others. The exception is a sole
/// founder, which can invite alone.
contract FoundersTest is BaseTest {
    /// @dev Seven members that withstand two colluders, five of them founders.
    function twoColluders() private pure returns (ISwarmTypes.Config memory c) {
        c = baseConfig(7);
        c.f = 2;
        c.minUpdates = 3;
        c.kInvite = 3;
        c.founders = founders(5);
    }

    function founders(uint256 n) private pure returns (address[] memory f) {
        f = new address[](n);
        for (uint256 i; i < n; ++i) {
            f[i] = account(i);
        }
    }

    function invites(uint256[] memory who, uint16 asFounders, uint16 asMembers) private {
        ISwarmTypes.Invite memory invite = inviteFor(account(20));
        bytes[] memory s = invitedBy(invite, who);
        refuses(ISwarmTypes.TooFewInviters.selector, asFounders, asMembers);
        vm.prank(account(20));
        swarm.enrol(invite, s, "");
    }

    /* THE CONFIGURATION */

    function testInvitationsNeedMoreFoundersThanCollude() public {
        ISwarmTypes.Config memory c = twoColluders();
        for (uint8 k; k <= 2; ++k) {
            c.kInvite = k;
            refusesConfig(c, "kInvite");
        }
        c.kInvite = 3;
        start(c);
        invites(list(0, 1), 2, 2);
        enrolBy(20, list(0, 1, 2));
    }

    /// @dev A configuration with one founder explicitly trusts that founder.
    function testSoleFounderCanInviteAlone() public {
        ISwarmTypes.Config memory c = twoColluders();
        c.kInvite = 1;
        c.founders = founders(1);
        start(c);
        enrolBy(20, list(0));
        invites(list(1, 2), 0, 2);
    }

    function testAllowsAtMost128Founders() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.founders = founders(129);
        refusesConfig(c, "founders");
        c.founders = founders(128);
        swarm = deploy(c);
        enrolBy(20, list(126, 127));
        vm.assertEq(swarm.config().founders.length, 128);
    }

    /* THE OTHERS LEAVE, OR EXPIRE */

    function decidesNothing(uint256[] memory who, uint256 voters) private {
        bytes memory reason = tooFewVotes(who.length, voters);
        refuses(voteOn(ISwarmTypes.VoteKind.EXPEL, account(6), 0), who, reason);
        refuses(voteOn(ISwarmTypes.VoteKind.EXPEL_AND_SLASH, account(6), 0), who, reason);
        refuses(voteOn(ISwarmTypes.VoteKind.ROLLBACK, address(0), 0), who, reason);
        refuses(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), who, reason);
        refuses(voteOn(ISwarmTypes.VoteKind.REOPEN, address(0), 9), who, reason);
        refuses(voteOn(ISwarmTypes.VoteKind.ACQUIT, account(6), 0), who, reason);
        invites(who, uint16(who.length), uint16(who.length));
    }

    function testColludersCannotDecideAfterOthersLeave() public {
        start(twoColluders());
        for (uint256 i = 2; i < 7; ++i) {
            leave(i);
        }
        vm.assertEq(swarm.state().voters, 3);
        decidesNothing(list(0, 1), 2);
        enrolBy(2, list(0, 1, 2));
        decide(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), list(0, 1, 2));
    }

    function testColludersCannotDecideAfterOthersExpire() public {
        start(twoColluders());
        for (uint256 i = 2; i < 7; ++i) {
            enrol(i, uint40(START + 10));
        }
        passes(11);
        decidesNothing(list(0, 1), 7);
        swarm.advance(indexes(2, 3));
        swarm.advance(indexes(4, 5));
        swarm.advance(indexes(6));
        vm.assertEq(swarm.state().voters, 3);
        decidesNothing(list(0, 1), 2);
    }

    function testRejoiningAndRotatingKeysGiveNoExtraVote() public {
        start(twoColluders());
        for (uint256 i = 2; i < 7; ++i) {
            leave(i);
        }
        nameKey(0, 100);
        leave(0);
        enrolBy(0, list(0, 2, 3));
        nameKey(0, 101);
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0);
        refuses(vote, list(0, 1, 100, 101), tooFewVotes(2, 2));
    }

    /* FOUNDERS THAT NEVER ENROLLED */

    function withAStranger() private {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.founders = founders(4);
        c.founders[3] = account(9);
        start(c);
    }

    function testNeverEnrolledFounderCanBeExpelled() public {
        withAStranger();
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.EXPEL, account(9), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(9), 1, false, false);
        direct().execute(vote, s);
        statusIs(9, ISwarmTypes.Status.BARRED);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.active, 15, "whoever has index 0 is another");
        vm.assertEq(v.banned | v.count, 0);
        invites(list(0, 9), 1, 1);
        ISwarmTypes.Invite memory invite = inviteFor(account(9));
        s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.MemberBarred.selector, account(9));
        vm.prank(account(9));
        swarm.enrol(invite, s, "");
        // The remaining founders can still invite.
        enrolBy(20, list(0, 1));
    }

    function testExpelledFounderCannotInviteWithNodeKey() public {
        withAStranger();
        nameKey(9, 100);
        expel(9, list(0, 1, 2));
        invites(list(0, 9, 100), 1, 1);
        nameKey(9, 101);
        invites(list(0, 9, 101), 1, 1);
    }

    /// @dev A vote on a node key targets its owner, so such a founder could never be expelled.
    function testAFounderThatIsANodeKeyInvitesNobody() public {
        withAStranger();
        nameKey(8, 9);
        invites(list(0, 9), 1, 1);
        enrolBy(20, list(0, 1));
    }
}
