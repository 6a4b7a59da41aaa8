// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

contract ConfigTest is BaseTest {
    function testConfigStoresEveryField() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.patience = 7;
        swarm = deploy(c);
        vm.assertEq(abi.encode(swarm.config()), abi.encode(c));
    }

    function testDeploymentOpensFirstRoundOnGenesis() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        swarm = deploy(c, "random");
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.round, 1);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        vm.assertEq(v.threshold, 4, "T is initialMembers");
        vm.assertEq(v.head, c.genesis);
        vm.assertEq(v.best, c.genesis);
        vm.assertEq(v.openedAt, START);
        vm.assertEq(v.salt, keccak256(abi.encode(c.genesis, bytes32("random"), START, blockhash(99))));
        vm.assertEq(v.seed, keccak256(abi.encode(v.salt, uint32(1), c.genesis)));
        vm.assertEq(v.inputs, v.seed);
        vm.assertEq(v.submitted | v.waitFor | v.roster | v.active, 0);
        vm.assertEq(v.maxRounds, 100);
    }

    function testSaltDiffersAmongDeployments() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        bytes32 one = deploy(c).state().salt;
        vm.warp(START + 1);
        vm.assertTrue(one != deploy(c).state().salt);
        // The salt also differs within one second on a chain without block hashes.
        vm.warp(START);
        vm.assertTrue(one != deploy(c, "random").state().salt);
    }

    function testDomainSeparatorChangesWithChainId() public {
        start(1);
        bytes32 before = swarm.domainSeparator();
        vm.chainId(77);
        vm.assertTrue(before != swarm.domainSeparator());
    }

    function testRejectsOutOfRangeConfigFields() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.genesis = 0;
        refusesConfig(c, "genesis");
        c = baseConfig(4);
        c.initialMembers = 1;
        refusesConfig(c, "initialMembers");
        c.initialMembers = 0;
        c.f = 0;
        refusesConfig(c, "initialMembers");
        c.initialMembers = 257;
        refusesConfig(c, "initialMembers");
        c = baseConfig(4);
        c.minUpdates = 1;
        refusesConfig(c, "minUpdates");
        c.minUpdates = 257;
        refusesConfig(c, "minUpdates");
        c = baseConfig(4);
        c.kMax = 0;
        refusesConfig(c, "kMax");
        c = baseConfig(4);
        c.fracBps = 10_001;
        refusesConfig(c, "fracBps");
        c = baseConfig(4);
        c.collectTimeout = 0;
        refusesConfig(c, "collectTimeout");
        c = baseConfig(4);
        c.mergeTimeout = 0;
        refusesConfig(c, "mergeTimeout");
        c = baseConfig(4);
        c.maxMissed = 0;
        refusesConfig(c, "maxMissed");
        c = baseConfig(4);
        c.maxRounds = 0;
        refusesConfig(c, "maxRounds");
        c = baseConfig(4);
        c.abandonAfter = 0;
        refusesConfig(c, "abandonAfter");
        c = baseConfig(4);
        c.kInvite = 0;
        refusesConfig(c, "kInvite");
        c.kInvite = 4;
        refusesConfig(c, "kInvite");
        c = baseConfig(4);
        c.minStake = 1;
        refusesConfig(c, "minStake");
    }

    function testRejectsDuplicateZeroOrTooManyFounders() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.founders[2] = c.founders[0];
        refusesConfig(c, "founders");
        c.founders[2] = address(0);
        refusesConfig(c, "founders");
        c.founders = new address[](129);
        refusesConfig(c, "founders");
    }
}
