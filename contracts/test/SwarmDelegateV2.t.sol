// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarm} from "../src/interfaces/ISwarm.sol";
import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev The part of both delegates' interface that these tests use.
interface IDelegate {
    /// @dev The first fields of the delegate's `Seat`.
    struct Seat {
        address inner;
        address outer;
        uint32 rounds;
        uint32 term;
        address speaker;
        bytes32 model;
    }

    error NotAMember(address account);
    error NotTheSpeaker(address speaker);
    error WrongTerm(uint32 term);
    error DoubtedAlready(address owner);

    function begin() external;
    function doubt(uint32 term) external;
    function seat() external view returns (Seat memory);
}

/// @dev The inner swarm has f = 2 and five members. Owners 0 and 1 collude, and owners 2 to 4 are honest.
contract SwarmDelegateV2Test is BaseTest {
    uint256 private constant MEMBERS = 5;
    uint256 private constant F = 2;

    ISwarm private outer;
    IDelegate private delegate;
    uint256 private lastKey = 100;

    function setUp() public {
        outer = deploy(baseConfig(2));
        ISwarmTypes.Config memory c = baseConfig(uint16(MEMBERS));
        (c.f, c.minUpdates, c.kInvite) = (uint8(F), uint16(F + 1), uint8(F + 1));
        start(c);
        delegate = deployed("SwarmDelegateV2");
    }

    /// @dev Deploys the bytecode that the Python package ships, which `npm run check` compares with the source.
    function deployed(string memory name) private returns (IDelegate) {
        string memory artifact = vm.readFile(string.concat("../swarmp2p/peer/nested/", name, ".json"));
        bytes memory code = bytes.concat(vm.parseJsonBytes(artifact, ".bytecode"), abi.encode(swarm, outer, 1));
        address created;
        assembly {
            created := create(0, add(code, 32), mload(code))
        }
        return IDelegate(created);
    }

    function keyOf(uint256 owner) private view returns (address) {
        return swarm.memberOf(account(owner)).account;
    }

    /// @return owner the number of the speaker's owner.
    function speaker() private view returns (uint256 owner) {
        address key = delegate.seat().speaker;
        while (keyOf(owner) != key) ++owner;
    }

    function doubt(uint256 owner) private {
        (uint32 term, address key) = (delegate.seat().term, keyOf(owner));
        vm.prank(key);
        delegate.doubt(term);
    }

    /// @dev The honest members doubt the speaker until the term ends.
    function endTerm() private {
        uint32 term = delegate.seat().term;
        for (uint256 owner = F; delegate.seat().term == term; ++owner) {
            doubt(owner);
        }
    }

    function testSeatRotatesThroughAllMembers() public {
        for (uint256 term; term < 2 * MEMBERS + 1; ++term) {
            vm.assertEq(delegate.seat().term, term);
            vm.assertEq(speaker(), term % MEMBERS);
            endTerm();
        }
    }

    function testANewKeyPassesTheSeatOn() public {
        endTerm();
        nameKey(1, ++lastKey);
        vm.assertEq(speaker(), 2);
    }

    function testTheFirstVersionReturnsTheSeatToAColluder() public {
        delegate = deployed("SwarmDelegate");
        endTerm();
        nameKey(1, ++lastKey);
        vm.assertEq(speaker(), 0);
    }

    function testDoubtsOfFMembersReplaceNobody() public {
        endTerm();
        endTerm();
        doubt(0);
        doubt(1);
        nameKey(0, ++lastKey);
        address key = keyOf(0);
        refuses(IDelegate.DoubtedAlready.selector, account(0));
        vm.prank(key);
        delegate.doubt(2);
        vm.assertEq(speaker(), 2);
    }

    function testDoubtsOfASpeakerDoNotCountAgainstItsSuccessor() public {
        endTerm();
        doubt(0);
        doubt(1);
        nameKey(1, ++lastKey);
        doubt(4); // It was sent while owner 1 still had the seat.
        vm.assertEq(speaker(), 2);
        vm.assertEq(delegate.seat().term, 2);
        doubt(0);
        doubt(1);
        vm.assertEq(speaker(), 2);
    }

    function testASuccessorStartsItsTermWhenItActs() public {
        endTerm();
        doubt(0);
        doubt(3);
        leave(1);
        refuses(IDelegate.NotTheSpeaker.selector, account(2));
        vm.prank(account(0));
        delegate.begin();
        vm.prank(account(2));
        delegate.begin();
        vm.assertEq(delegate.seat().model, outer.state().head);
        refuses(IDelegate.WrongTerm.selector, 2);
        vm.prank(account(4));
        delegate.doubt(1);
        doubt(4);
        vm.assertEq(speaker(), 2);
    }

    function testOnlyTheCurrentKeyOfAMemberDoubts() public {
        nameKey(3, ++lastKey);
        refuses(IDelegate.NotAMember.selector, account(3));
        vm.prank(account(3));
        delegate.doubt(0);
        refuses(IDelegate.NotAMember.selector, account(77));
        vm.prank(account(77));
        delegate.doubt(0);
    }

    function testTheLastMemberKeepsTheSeat() public {
        endTerm();
        leave(0);
        for (uint256 owner = 2; owner < MEMBERS; ++owner) {
            leave(owner);
        }
        nameKey(1, ++lastKey);
        vm.assertEq(speaker(), 1);
    }

    /// @dev Before each term ends, the colluders name new keys as `moves` says. Those who have submitted change their index too.
    function testFuzzColludersHoldAtMostFTermsInARow(uint256 moves, bool submitted) public {
        if (submitted) submitAll(F, 0);
        uint256 inARow;
        for (uint256 step; step < 8; ++step) {
            for (uint256 owner; owner < F; ++owner) {
                if (moves >> (step * F + owner) & 1 == 1) nameKey(owner, ++lastKey);
            }
            inARow = speaker() < F ? inARow + 1 : 0;
            vm.assertTrue(inARow <= F, "the colluders keep the seat");
            endTerm();
        }
    }
}
