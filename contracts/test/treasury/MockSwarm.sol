// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";

/// @dev Implements only what the treasury calls. Its actions skip the swarm's checks, so that a test can reach any
/// state in one call.
contract MockSwarm {
    address private _treasury;
    bytes32 public genesis = keccak256("genesis");
    bytes32 public salt;

    uint32 public round = 1;
    ISwarmTypes.Phase public phase;
    bytes32 public inputs;
    bytes32 public head;
    uint32 public headRound;
    uint256 public submitted;

    mapping(uint32 => ISwarmTypes.Result) private _results;
    mapping(uint32 => IRewardPolicy.Entry[]) private _entries;
    mapping(address => ISwarmTypes.MemberView) private _members;
    mapping(address => uint32) private _expelled;
    mapping(address => uint40) private _slashed;
    mapping(address => address) private _owners;
    mapping(address => address) private _keys;
    mapping(address => uint32) private _replacedIn;
    mapping(address => uint40) private _replacedAt;
    uint32[] private _reopenings;
    uint40 public quietSince;

    constructor(address treasury, bytes32 salt_) {
        _treasury = treasury;
        salt = salt_;
        head = genesis;
        _open();
    }

    /* WHAT THE TREASURY CALLS */

    function config() external view returns (ISwarmTypes.Config memory c) {
        c.genesis = genesis;
        c.treasury = _treasury;
        c.founders = new address[](2);
    }

    function domainSeparator() external view returns (bytes32) {
        return keccak256(
            abi.encode(
                keccak256(
                    "EIP712Domain(string name,string version,uint256 chainId,address verifyingContract,bytes32 salt)"
                ),
                keccak256("swarmp2p"),
                keccak256("1"),
                block.chainid,
                address(this),
                salt
            )
        );
    }

    function result(uint32 number) external view returns (ISwarmTypes.Result memory) {
        return _results[number];
    }

    function progress() external view returns (uint32, ISwarmTypes.Phase) {
        return (round, phase);
    }

    function memberOf(address account) external view returns (ISwarmTypes.MemberView memory) {
        address key = nodeOf(account);
        ISwarmTypes.MemberView memory m = _members[key];
        m.account = key;
        return m;
    }

    function nodeOf(address owner) public view returns (address) {
        address key = _keys[owner];
        return key == address(0) ? owner : key;
    }

    function ownerOf(address key) public view returns (address) {
        address owner = _owners[key];
        return owner == address(0) ? key : owner;
    }

    function replacementOf(address key) external view returns (uint32, uint40) {
        return (_replacedIn[key], _replacedAt[key]);
    }

    function expulsionOf(address account) external view returns (uint32, bool, uint40) {
        address owner = ownerOf(account);
        return (_expelled[owner], _slashed[owner] != 0, _slashed[owner]);
    }

    function reopening(uint256 i) external view returns (uint32) {
        return i < _reopenings.length ? _reopenings[i] : 0;
    }

    /* ACTIONS */

    function enrol(address account, uint8 index, uint40 expires) external {
        ISwarmTypes.MemberView storage m = _members[account];
        (m.account, m.index, m.status, m.expires) = (account, index, ISwarmTypes.Status.ACTIVE, expires);
    }

    function setStatus(address account, ISwarmTypes.Status status) external {
        _members[nodeOf(account)].status = status;
    }

    function expel(address account, bool slash) external {
        if (_expelled[account] == 0) _expelled[account] = round;
        if (slash) _slashed[account] = uint40(block.timestamp);
        _members[nodeOf(account)].status = ISwarmTypes.Status.BARRED;
    }

    function acquit(address account) external {
        (_expelled[account], _slashed[account]) = (0, 0);
        _members[nodeOf(account)].status = ISwarmTypes.Status.NONE;
    }

    function nameKey(address owner, address key) external {
        address former = nodeOf(owner);
        _members[key] = _members[former];
        _members[key].account = key;
        _members[former].status = ISwarmTypes.Status.NONE;
        (_owners[key], _keys[owner]) = (owner, key);
        (_replacedIn[former], _replacedAt[former]) = (round, uint40(block.timestamp));
    }

    function submit(address account, uint8 index, bytes32 digest, uint32 weight) external {
        _entries[round].push(IRewardPolicy.Entry(account, index, digest, weight));
        uint256 who = uint256(uint160(account)) * 256 + index;
        inputs = keccak256(abi.encode(inputs, who, digest, uint256(weight)));
        submitted |= 1 << index;
    }

    function merge(uint256 excluded, uint256 attesters) external {
        bytes32 merged = keccak256(abi.encode("merged", round));
        _results[round] = ISwarmTypes.Result(
            merged, submitted & ~excluded, headRound, uint64(block.number), uint40(block.timestamp), inputs, attesters
        );
        head = merged;
        headRound = round;
        _next();
    }

    /// @dev Stops in the merged round, as the swarm does at maxRounds.
    function mergeAndStop(uint256 excluded, uint256 attesters) external {
        this.merge(excluded, attesters);
        --round;
        this.stop();
    }

    function abort() external {
        _next();
    }

    function abortMany(uint32 n) external {
        round += n - 1;
        _next();
    }

    function rollback(uint32 to) external {
        headRound = to;
        head = to == 0 ? genesis : _results[to].merged;
        _next();
    }

    function stop() external {
        phase = ISwarmTypes.Phase.STOPPED;
        quietSince = uint40(block.timestamp);
    }

    function reopen() external {
        phase = ISwarmTypes.Phase.COLLECTING;
        _reopenings.push(round + 1);
        _next();
    }

    /* FOR TESTS */

    /// @dev All updates of a round, as they have to be given to settle it.
    function settlement(uint32 number) external view returns (ISwarmTreasury.Settlement memory) {
        return ISwarmTreasury.Settlement(number, _entries[number]);
    }

    function _next() private {
        ++round;
        _open();
    }

    function _open() private {
        inputs = keccak256(abi.encode(salt, round, head));
        submitted = 0;
    }
}
