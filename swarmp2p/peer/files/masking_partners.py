"""The members with whom a site has masked a table's sums, and without whom it masks no others.

Such sums change little between rounds, so two totals over different members would reveal those who are in only one.
"""

from collections.abc import Set
from pathlib import Path

from swarmp2p.common.home import RECORD_FOLDER
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address


def read_masking_partners(home: Path, contract: Address, roster: Roster) -> set[Address]:
    """Return the partners' owner accounts. There are none unless the swarm trains a table with masks.

    A swarm that has started from another one's model continues its fit, and so has its partners.
    """
    contracts = [contract]
    while (source := roster.origin_of(contracts[-1]).source) and source not in contracts:
        contracts.append(source)
    states = (read_saved_command_state(_path(home, each)) for each in contracts)
    return {bytes.fromhex(owner) for state in states for owner in state.get("owners", ())}


def keep_masking_partners(home: Path, contract: Address, roster: Roster, owners: Set[Address]) -> None:
    """Store the partners of the next sum, or raise `SwarmError` if an earlier one is not among them."""
    earlier = read_masking_partners(home, contract, roster)
    if absent := sorted(earlier - owners):
        raise SwarmError(
            f"Training waits for {', '.join(f'0x{owner.hex()}' for owner in absent)}, because a total without that "
            "site would reveal its sums.",
            "Ask its operator to start the node again.",
        )
    if owners != earlier:
        save_command_state(_path(home, contract), {"owners": sorted(owner.hex() for owner in owners)})


def _path(home: Path, contract: Address) -> Path:
    return home / RECORD_FOLDER / f"{contract.hex()}.partners.json"
