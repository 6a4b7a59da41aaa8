// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ERC20} from "@openzeppelin/contracts/token/ERC20/ERC20.sol";
import {ERC20Permit} from "@openzeppelin/contracts/token/ERC20/extensions/ERC20Permit.sol";

/// @title SwarmToken
/// @notice An ERC-20 token with a fixed supply, 18 decimals and ERC-2612 permits, for swarms that have no other token.
contract SwarmToken is ERC20Permit {
    /// @dev Mints the whole `supply`, given in the token's smallest unit, to `holder`.
    constructor(string memory name_, string memory symbol_, uint256 supply, address holder)
        ERC20(name_, symbol_)
        ERC20Permit(name_)
    {
        _mint(holder, supply);
    }
}
