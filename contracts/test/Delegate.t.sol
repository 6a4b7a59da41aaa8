// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarm} from "../src/interfaces/ISwarm.sol";
import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev A contract owner that represents an inner swarm in an outer swarm, and picks its node key by its own rule.
contract Delegate {
    ISwarm private immutable OUTER;
    ISwarm private immutable INNER;

    constructor(ISwarm outer, ISwarm inner) {
        (OUTER, INNER) = (outer, inner);
    }

    /// @notice Anyone can call this, because the invitation is the authorization.
    function enrol(ISwarmTypes.Invite calldata invite, bytes[] calldata signatures) external {
        OUTER.enrol(invite, signatures, "");
    }

    /// @notice Anyone can call this when the inner swarm's first ACTIVE member changes.
    function follow(bytes calldata consent) external {
        OUTER.nameKey(chosen(), consent);
    }

    /// @return the node key of the first member that the inner swarm waits for.
    function chosen() public view returns (address) {
        ISwarmTypes.MemberView[] memory members = INNER.state().members;
        uint256 i;
        while (members[i].status != ISwarmTypes.Status.ACTIVE) ++i;
        return members[i].account;
    }
}

contract DelegateTest is BaseTest {
    ISwarm private inner;
    ISwarm private outer;
    Delegate private delegate;

    /// @dev Accounts 10 and 11 are the inner swarm; 0 to 2 and the inner swarm are the outer one.
    function setUp() public {
        inner = swarm = deploy(baseConfig(2));
        enrol(10);
        enrol(11);
        start(3);
        outer = swarm;
        delegate = new Delegate(outer, inner);
        ISwarmTypes.Invite memory invite = inviteFor(address(delegate));
        bytes[] memory signatures = invitedBy(invite, list(0, 1));
        vm.prank(account(77));
        delegate.enrol(invite, signatures);
    }

    function follow(uint256 i) private {
        bytes memory consent = consentOf(i, address(delegate));
        vm.prank(account(77));
        delegate.follow(consent);
    }

    function testInnerMemberSignsForDelegate() public {
        follow(10);
        vm.assertEq(swarm.memberOf(address(delegate)).account, account(10));
        submitAll(3, 0);
        submit(10);
        mergeBy(list(0, 10), 0);
        vm.assertEq(swarm.result(1).included, 15);
    }

    function testAnyoneCanRotateKeyAfterChosenMemberLeaves() public {
        follow(10);
        bytes memory consent = consentOf(10, address(delegate));
        refuses(ISwarmTypes.KeyTaken.selector, account(10));
        delegate.follow(consent);
        consent = consentOf(11, address(delegate));
        refuses(ISwarmTypes.KeyTaken.selector, account(10));
        delegate.follow(consent);
        swarm = inner;
        leave(10);
        swarm = outer;
        follow(11);
        refuses(ISwarmTypes.NotAMember.selector, account(10));
        vm.prank(account(10));
        swarm.submitUpdate(1, "x", 1, 0, 0);
        submitAll(3, 0);
        submit(11);
        merge(0);
        vm.assertEq(swarm.result(1).included, 15);
    }
}
