// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

contract FinalizeTest is BaseTest {
    bytes32 internal constant MERGED = keccak256("merged");

    function setUp() public {
        start(4);
        submitAll(4, 0);
    }

    function slices() private view returns (bytes32[] memory) {
        return slicesOf(1, swarm.state().k);
    }

    function send(uint256 excluded, bytes32[] memory s, ISwarmTypes.Signed[] memory signatures) private {
        direct().finalize(1, excluded, MERGED, s, signatures);
    }

    /// @dev Signatures that appear only in an internal call could not be audited.
    function testRejectsFinalizeSentByContract() public {
        ISwarmTypes.Signed[] memory s = attestations(list(2, 3), 0, MERGED, slices());
        bytes32[] memory parts = slices();
        refuses(ISwarmTypes.NotDirect.selector, address(this));
        swarm.finalize(1, 0, MERGED, parts, s);
    }

    function testMergeOpensNextRound() public {
        ISwarmTypes.Signed[] memory s = attestations(list(2, 3), 0, MERGED, slices());
        bytes32[] memory parts = slices();
        passes(10);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Merged(1, MERGED, 15, 0, 0);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Opened(2, MERGED, 15, 2);
        // Anyone may send it.
        sentBy(address(0xbeef)).finalize(1, 0, MERGED, parts, s);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.round, 2);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        vm.assertEq(v.head, MERGED);
        vm.assertEq(v.headRound, 1);
        vm.assertEq(v.mergedRounds, 1);
        vm.assertEq(v.best, MERGED, "the last one, until a vote says more");
        vm.assertEq(v.bestRound, 1);
        vm.assertEq(v.openedAt, START + 10);
        vm.assertEq(v.included, 15);
        vm.assertEq(v.submitted | v.roster | v.count | v.k, 0);
        vm.assertEq(v.inputs, keccak256(abi.encode(v.salt, uint32(2), MERGED)));
        ISwarmTypes.Result memory r = swarm.result(1);
        vm.assertEq(r.merged, MERGED);
        vm.assertEq(r.included, 15);
        vm.assertEq(r.parentRound, 0);
        vm.assertEq(r.blockNumber, v.blockNumber);
        playRound(4, 0);
        vm.assertEq(swarm.result(2).parentRound, 1);
    }

    function testPartialMasksCanJointlyCoverAllSlices() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](4);
        s[0] = attestation(0, 0, MERGED, parts, 3);
        s[1] = attestation(1, 0, MERGED, parts, 6);
        s[2] = attestation(2, 0, MERGED, parts, 12);
        s[3] = attestation(3, 0, MERGED, parts, 9);
        send(0, parts, s);
        vm.assertEq(swarm.state().head, MERGED);
    }

    function testNotCoveredErrorListsUncoveredSlices() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](3);
        s[0] = attestation(0, 0, MERGED, parts, 3);
        s[1] = attestation(1, 0, MERGED, parts, 6);
        // Bits beyond k are ignored.
        s[2] = attestation(2, 0, MERGED, parts, 4 | 0xf0);
        refuses(ISwarmTypes.NotCovered.selector, 9);
        send(0, parts, s);
    }

    /// @dev Otherwise the signer would share the attesters' bonus without doing any work.
    function testRejectsAttestationWithEmptyMask() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](3);
        s[0] = attestation(0, 0, MERGED, parts, 15);
        s[1] = attestation(1, 0, MERGED, parts, 15);
        s[2] = attestation(2, 0, MERGED, parts, 0);
        refuses(ISwarmTypes.AttestsNothing.selector, account(2));
        send(0, parts, s);
        // A mask of nonexistent slices counts as empty.
        s[2] = attestation(2, 0, MERGED, parts, type(uint256).max << 4);
        refuses(ISwarmTypes.AttestsNothing.selector, account(2));
        send(0, parts, s);
        s[2] = attestation(2, 0, MERGED, parts, 8);
        send(0, parts, s);
    }

    function testRejectsDuplicateAttester() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](2);
        s[0] = attestation(0, 0, MERGED, parts, 15);
        s[1] = attestation(0, 0, MERGED, parts, 7);
        refuses(ISwarmTypes.DuplicateSigner.selector, account(0));
        send(0, parts, s);
    }

    function testRejectsFewerThanFPlusOneAttestations() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0), 0, MERGED, parts);
        refuses(ISwarmTypes.NotCovered.selector, 15);
        send(0, parts, s);
        s = new ISwarmTypes.Signed[](0);
        refuses(ISwarmTypes.NotCovered.selector, 15);
        send(0, parts, s);
    }

    function testNonMemberCannotAttest() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0, 9), 0, MERGED, parts);
        refuses(ISwarmTypes.NotAuthorised.selector, account(9));
        send(0, parts, s);
        s[1].signature = "garbage";
        refuses(ISwarmTypes.NotAuthorised.selector, address(0));
        send(0, parts, s);
    }

    function testExpiredMemberCannotAttest() public {
        enrol(4, uint40(START + 10));
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0, 4), 0, MERGED, parts);
        passes(11);
        refuses(ISwarmTypes.NotAuthorised.selector, account(4));
        send(0, parts, s);
        passes(0);
        vm.warp(START + 10);
        send(0, parts, s);
    }

    function testSignaturesBindTheirContent(uint8 what) public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 0, MERGED, parts);
        what = uint8(bound(what, 0, 3));
        uint256 excluded;
        bytes32 merged = MERGED;
        if (what == 0) excluded = 8;
        else if (what == 1) merged = keccak256("another");
        else if (what == 2) parts[1] = keccak256("another");
        else s[0].mask = 3;
        vm.expectRevert();
        direct().finalize(1, excluded, merged, parts, s);
    }

    function testSignaturesBindTheRound() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 0, MERGED, parts);
        passes(300);
        swarm.advance(new uint8[](0));
        submitAll(4, 0);
        vm.expectRevert();
        direct().finalize(2, 0, MERGED, parts, s);
        refuses(ISwarmTypes.WrongRound.selector, 2);
        direct().finalize(1, 0, MERGED, parts, s);
    }

    function testRoundCannotBeFinalizedTwice() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 0, MERGED, parts);
        send(0, parts, s);
        refuses(ISwarmTypes.WrongPhase.selector, uint256(ISwarmTypes.Phase.COLLECTING));
        send(0, parts, s);
    }

    function testMergeIsAcceptedAfterMergeTimeout() public {
        passes(100_000);
        merge(0);
        vm.assertEq(swarm.state().headRound, 1);
    }

    function testRejectsWrongSliceCount() public {
        bytes32[] memory parts = slicesOf(1, 3);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 0, MERGED, parts);
        refuses(ISwarmTypes.WrongSliceCount.selector, 3, 4);
        send(0, parts, s);
    }

    function testExcludedMembersBecomeIdle() public {
        merge(12);
        statusIs(2, ISwarmTypes.Status.IDLE);
        statusIs(3, ISwarmTypes.Status.IDLE);
        vm.assertEq(swarm.state().waitFor, 3);
        vm.assertEq(swarm.result(1).included, 3);
        vm.assertEq(swarm.state().included, 3);
    }

    /// @dev The treasury computes rewards from the inputs hash and the attesters.
    function testResultRecordsAttestersSeparatelyFromIncluded() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.treasury = address(0x7ea5);
        start(c);
        submitAll(4, 0);
        bytes32 inputs = swarm.state().inputs;
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(3, 1), 8, MERGED, parts);
        send(8, parts, s);
        ISwarmTypes.Result memory r = swarm.result(1);
        vm.assertEq(r.inputs, inputs);
        vm.assertEq(r.included, 7);
        vm.assertEq(r.attesters, 2 | 8, "also one whose own update is left out");
    }

    function testResultOmitsRewardDataWithoutTreasury() public {
        merge(0);
        vm.assertEq(swarm.result(1).inputs, 0);
        vm.assertEq(swarm.result(1).attesters, 0);
    }

    function testMergeMustIncludeHalfOfUpdates() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 7, MERGED, parts);
        refuses(ISwarmTypes.TooFewIncluded.selector, 1, 2);
        send(7, parts, s);
    }

    function testExcludedMembersMustBeOnRoster() public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 1 | (1 << 200), MERGED, parts);
        refuses(ISwarmTypes.NotOnRoster.selector, 1 << 200);
        send(1 | (1 << 200), parts, s);
    }

    function testAbortNeedsFPlusOneSignersAndNoSlices() public {
        bytes32[] memory none = new bytes32[](0);
        ISwarmTypes.Signed[] memory s = attestations(list(1, 2), 14, 0, none);
        ISwarmTypes.Signed[] memory one = attestations(list(1), 14, 0, none);
        refuses(ISwarmTypes.TooFewSigners.selector, 1, 2);
        direct().finalize(1, 14, 0, none, one);
        bytes32[] memory parts = slices();
        refuses(ISwarmTypes.WrongSliceCount.selector, 4, 4);
        direct().finalize(1, 14, 0, parts, s);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Aborted(1);
        direct().finalize(1, 14, 0, none, s);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.round, 2);
        vm.assertEq(v.headRound, 0);
        vm.assertEq(v.waitFor, 15, "an abort makes nobody idle");
        vm.assertEq(v.sealedRounds, 1, "it was sealed");
    }

    function testAbortNeedsDistinctMembers() public {
        bytes32[] memory none = new bytes32[](0);
        ISwarmTypes.Signed[] memory s = attestations(list(1, 1), 0, 0, none);
        refuses(ISwarmTypes.DuplicateSigner.selector, account(1));
        direct().finalize(1, 0, 0, none, s);
    }

    function testSingleMemberSwarmMerges() public {
        start(1);
        submit(0);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().k, 1);
        merge(0);
        submit(0);
        merge(0);
        vm.assertEq(swarm.state().mergedRounds, 2);
    }

    function testSwarmStopsAtMaxRounds() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.maxRounds = 2;
        start(c);
        playRound(4, 0);
        submitAll(4, 4);
        ISwarmTypes.View memory v = swarm.state();
        bytes32[] memory parts = slicesOf(2, v.k);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 0, mergedOf(2), parts);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Stopped(2, ISwarmTypes.StopReason.MAX_ROUNDS, mergedOf(2), c.genesis);
        direct().finalize(2, 0, mergedOf(2), parts, s);
        v = swarm.state();
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.assertEq(uint256(v.stopReason), uint256(ISwarmTypes.StopReason.MAX_ROUNDS));
        vm.assertEq(v.round, 2);
        vm.assertEq(v.head, mergedOf(2));
        vm.assertEq(v.reports | v.reported | v.metricWeight, 0, "reports were on the old head");
        vm.assertEq(v.submitted, 15);
        vm.assertEq(v.roster, 15);
        vm.assertEq(v.included, 15);
    }

    /* REWARD DATA */

    function testResultRecordsTimestampWithoutTreasury() public {
        merge(0);
        vm.assertEq(swarm.result(1).inputs, 0);
        vm.assertEq(swarm.result(1).attesters, 0);
        vm.assertEq(swarm.result(1).timestamp, START);
    }

    function testRewardDataIsRecordedOnlyForMergedRounds() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.treasury = address(0xbeef);
        start(c);
        submitAll(4, 0);
        bytes32 inputs = swarm.state().inputs;
        bytes32[] memory parts = slices();
        // Every signer counts as an attester, even a redundant or excluded one.
        ISwarmTypes.Signed[] memory s = attestations(list(3, 0, 1), 8, MERGED, parts);
        send(8, parts, s);
        ISwarmTypes.Result memory r = swarm.result(1);
        vm.assertEq(r.inputs, inputs);
        vm.assertEq(r.attesters, 11);
        vm.assertEq(r.included, 7);
        // An aborted round is not paid.
        submitAll(3, 0);
        passes(300);
        advance();
        vm.assertEq(swarm.result(2).inputs, 0);
        vm.assertEq(swarm.result(2).attesters, 0);
    }

    /* COVERAGE */

    function testMergeIsAcceptedIffEachSliceHasFPlusOneAttesters(uint256[4] memory masks) public {
        bytes32[] memory parts = slices();
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](4);
        uint256 uncovered;
        for (uint256 i; i < 4; ++i) {
            if (masks[i] & 15 == 0) masks[i] |= 1 << i;
        }
        for (uint256 j; j < 4; ++j) {
            uint256 n;
            for (uint256 i; i < 4; ++i) {
                n += (masks[i] >> j) & 1;
            }
            if (n < 2) uncovered |= 1 << j;
        }
        for (uint256 i; i < 4; ++i) {
            s[i] = attestation(i, 0, MERGED, parts, masks[i]);
        }
        if (uncovered != 0) refuses(ISwarmTypes.NotCovered.selector, uncovered);
        send(0, parts, s);
    }
}
