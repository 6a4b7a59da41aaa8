// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

/// @notice The sites of a chain, and which of them validate. The genesis block contains this contract, so its code is
/// part of the protocol. The node reads `sites` straight from storage (sites.go).
contract Validators {
    struct Site {
        address account;
        bool validates;
        bytes32 key; // The Ed25519 key of the site's node, or zero until the site has registered one.
    }

    /// @dev Two or three validators would stop when any one fails, so fewer sites than this have a single validator.
    uint256 private constant MIN_VALIDATORS = 4;
    uint256 private constant MAX_SITES = 64;

    Site[] private sites;
    uint256 private epoch;
    mapping(address => bytes32) private votes;

    /// @notice Set the key of the caller's node. A site calls this once that node has caught up, because an absent
    /// validator could stop the chain.
    function register(bytes32 key) external {
        uint256 own = indexOf(msg.sender);
        require(own < sites.length, "only a site can register a key");
        require(key != 0, "the key is empty");
        for (uint256 i; i < sites.length; ++i) {
            require(sites[i].key != key, "a site has already registered this key");
        }
        sites[own].key = key;
        chooseValidators();
    }

    /// @notice Vote for a list of sites in ascending order. It needs more than two thirds of the validators.
    function vote(address[] calldata accounts) external {
        require(accounts.length <= MAX_SITES, "there are too many sites");
        for (uint256 i = 1; i < accounts.length; ++i) {
            require(accounts[i - 1] < accounts[i], "the sites are not in ascending order");
        }
        bytes32 choice = keccak256(abi.encode(epoch, accounts));
        votes[msg.sender] = choice;
        uint256 validators;
        uint256 inFavor;
        for (uint256 i; i < sites.length; ++i) {
            if (!sites[i].validates) continue;
            ++validators;
            if (votes[sites[i].account] == choice) ++inFavor;
        }
        if (3 * inFavor > 2 * validators) replaceSites(accounts);
    }

    function hasVoted(address voter, address[] calldata accounts) external view returns (bool) {
        return votes[voter] == keccak256(abi.encode(epoch, accounts));
    }

    function replaceSites(address[] calldata accounts) private {
        Site[] memory next = new Site[](accounts.length);
        for (uint256 i; i < accounts.length; ++i) {
            uint256 index = indexOf(accounts[i]);
            next[i] = index < sites.length ? sites[index] : Site(accounts[i], false, 0);
        }
        delete sites;
        for (uint256 i; i < next.length; ++i) {
            sites.push(next[i]);
        }
        ++epoch;
        chooseValidators();
    }

    function chooseValidators() private {
        uint256 registered;
        uint256 validators;
        uint256 single;
        for (uint256 i; i < sites.length; ++i) {
            if (sites[i].key == 0) continue;
            if (++registered == 1 || rank(sites[i]) > rank(sites[single])) single = i;
            if (sites[i].validates) ++validators;
        }
        require(registered > 0, "none of the sites runs a node");
        // While one of four sites is being replaced, the other three keep validating, so that none gains sole control.
        bool shared = sites.length >= MIN_VALIDATORS && (registered >= MIN_VALIDATORS || validators > 1);
        for (uint256 i; i < sites.length; ++i) {
            sites[i].validates = shared ? sites[i].key != 0 : i == single;
        }
    }

    /// @dev A single validator keeps its role. Among several, the caller gets it, because it is known to be running.
    function rank(Site storage site) private view returns (uint256) {
        if (!site.validates) return 0;
        return site.account == msg.sender ? 2 : 1;
    }

    function indexOf(address account) private view returns (uint256 index) {
        while (index < sites.length && sites[index].account != account) ++index;
    }
}
