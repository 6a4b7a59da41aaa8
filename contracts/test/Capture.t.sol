// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTreasury} from "../src/interfaces/ISwarmTreasury.sol";
import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "../src/libraries/BitmapLib.sol";
import {BaseTest} from "./BaseTest.sol";
import {Colluders} from "./capture/Colluders.sol";

/// @dev Interleaves actions of honest parties and f colluders in a random swarm, and checks invariants after each.
contract Game is Colluders {
    using BitmapLib for uint256;

    /// @dev The total initial balance of the colluders and their puppets.
    uint256 private constant FORTUNE = (ALL - HONEST) * uint256(WEALTH);

    function honest(uint256 seed) external {
        if (!begins(seed)) honestMove();
        look();
    }

    function colluders(uint256 seed) external {
        if (!begins(seed)) colluderMove();
        look();
    }

    /// @dev Honest parties must recover their stakes unstakeDelay after they leave or the swarm stops, whatever the
    /// colluders do.
    function end() external {
        if (owners.length == 0) return;
        if (roll(2) == 0) {
            stops();
            later(terms.unstakeDelay);
            for (uint256 i; i < HONEST; ++i) {
                send(i, address(swarm), abi.encodeCall(swarm.leave, ()));
            }
        } else {
            for (uint256 i; i < HONEST; ++i) {
                send(i, address(swarm), abi.encodeCall(swarm.leave, ()));
                send(i, address(treasury), abi.encodeCall(treasury.requestUnstake, ()));
            }
            later(terms.unstakeDelay / 2);
            colluderMove();
            send(0, address(treasury), abi.encodeCall(treasury.requestUnstake, ()));
            later(terms.unstakeDelay / 2);
        }
        for (uint256 i; i < HONEST; ++i) {
            if (staked[i] != 0 && !withdraws(i)) fault("an honest stake is locked");
        }
        stops();
        for (uint256 i; i < 4; ++i) {
            pulls();
        }
        look();
    }

    function stops() private {
        later(c.abandonAfter);
        send(0, address(swarm), abi.encodeCall(swarm.stopAbandoned, ()));
    }

    /// @dev The first move chooses the configuration.
    function begins(uint256 seed) private returns (bool first_) {
        throwDice(seed);
        first_ = owners.length == 0;
        if (first_) found();
    }

    function look() private {
        ISwarmTypes.View memory v = swarm.state();
        uint256 members;
        for (uint256 i; i < v.members.length; ++i) {
            ISwarmTypes.MemberView memory m = v.members[i];
            if (m.status == ISwarmTypes.Status.NONE || m.status == ISwarmTypes.Status.BARRED) continue;
            if (!allowed[termsOf(m.owner, m.term - 1, m.expires)]) fault("a member that no honest party let in");
            (uint32 expelled,,) = swarm.expulsionOf(m.owner);
            if (expelled != 0) fault("an expelled member");
            // Stakes can be withdrawn after a stop, and reopening does not check them.
            bool staked_ = treasury.stakeOf(m.owner) >= c.minStake || v.phase == ISwarmTypes.Phase.STOPPED;
            if (isMember(m) && !staked_ && swarm.reopening(0) == 0) fault("a member without its stake");
            if (members & (1 << numberOf[m.owner]) != 0) fault("a party is a member twice");
            members |= 1 << numberOf[m.owner];
        }
        if ((members >> HONEST).count() > c.f) fault("more than f colluders are members");
        if (v.head != rightModel(v.headRound) || v.best != rightModel(v.bestRound)) fault("a wrong model");
        if (v.ballot != ballots) fault("a vote that nobody saw");
        // Honest parties never report reaching the target in this test.
        if (v.stopReason == ISwarmTypes.StopReason.TARGET) fault("colluders stopped the swarm");
        lookAtMoney();
    }

    function rightModel(uint32 round) private view returns (bytes32) {
        return round == 0 ? c.genesis : mergedOf(round);
    }

    function lookAtMoney() private {
        for (uint256 i; i < HONEST; ++i) {
            if (treasury.accountOf(owners[i]).stake != staked[i]) fault("an honest stake was taken");
        }
        uint256 sum;
        for (uint256 i = HONEST; i < ALL; ++i) {
            sum += token.balanceOf(owners[i]);
            ISwarmTreasury.Account memory a = treasury.accountOf(owners[i]);
            sum += uint256(a.stake) + a.owed + a.refundable;
        }
        if (sum > FORTUNE + earned) fault("colluders got what is not theirs");
    }
}

/// @dev f colluders cannot gain control or unearned funds, for any configuration and order of actions.
contract CaptureTest is BaseTest {
    /// forge-config: default.fuzz.runs = 8
    /// forge-config: short.fuzz.runs = 64
    /// forge-config: accept.fuzz.runs = 1000
    function testColludersGainNothing(uint256 seed) public {
        Game game = new Game();
        for (uint256 i; i < 60; ++i) {
            uint256 move = uint256(keccak256(abi.encode(seed, i)));
            if (move % 5 < 3) game.honest(move);
            else game.colluders(move);
            vm.assertEq(game.blame(), "");
        }
        game.end();
        vm.assertEq(game.blame(), "");
    }

    /// @dev With several founders f of them must not suffice for an invitation.
    function testRejectsKInviteThatIsUnreachableOrAllowsTakeover(uint8 founders, uint8 f, uint8 signatures) public {
        (founders, f, signatures) = (1 + founders % 12, f % 6, signatures % 14);
        bool works = signatures > 0 && signatures <= founders;
        bool safe = founders == 1 || signatures > f;
        ISwarmTypes.Config memory c = draft(founders, f, signatures);
        if (!works || !safe) vm.expectRevert(abi.encodeWithSelector(ISwarmTypes.BadConfig.selector, "kInvite"));
        deploy(c);
    }

    function testAcceptsKInviteOfFounderMajority() public {
        for (uint8 f; f < 64; f = 2 * f + 1) {
            deploy(draft(2 * f + 1, f, f + 1));
        }
    }

    function draft(uint8 founders, uint8 f, uint8 signatures) private pure returns (ISwarmTypes.Config memory c) {
        c = baseConfig(uint16(f) + 1);
        (c.f, c.minUpdates, c.kInvite) = (f, uint16(f) + 1, signatures);
        c.founders = new address[](founders);
        for (uint256 i; i < founders; ++i) {
            c.founders[i] = account(i);
        }
    }
}

/// @dev The property of CaptureTest, on call sequences that forge generates and shrinks.
contract CaptureInvariantTest is BaseTest {
    struct FuzzSelector {
        address addr;
        bytes4[] selectors;
    }

    Game private game;

    function setUp() public {
        game = new Game();
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(game);
    }

    function targetSelectors() public view returns (FuzzSelector[] memory targets) {
        targets = new FuzzSelector[](1);
        targets[0] = FuzzSelector(address(game), new bytes4[](2));
        (targets[0].selectors[0], targets[0].selectors[1]) = (game.honest.selector, game.colluders.selector);
    }

    /// forge-config: default.invariant.runs = 4
    /// forge-config: default.invariant.shrink-run-limit = 100
    /// forge-config: accept.invariant.runs = 200
    function invariant_colludersGainNothing() public view {
        vm.assertEq(game.blame(), "");
    }

    function afterInvariant() public {
        game.end();
        vm.assertEq(game.blame(), "");
    }
}
