"""Helpers that `test_history.py` shares with other tests."""

from swarmp2p.core.types import ValidationReportFlag
from tests.control.chain.swarm_on_chain import Swarm

MERGED = b"\x07" * 32
SLICES = (b"\x08" * 32, b"\x09" * 32)


async def one_round(swarm: Swarm) -> int:
    """Enrol both members, merge a round; gives the latest block's number."""
    contracts = [swarm.contract(0), swarm.contract(1)]
    for member, contract in enumerate(contracts):
        await swarm.enrol(member, contract)
    for member, contract in enumerate(contracts):
        await contract.submit_update(1, bytes([member + 1]) * 32, member + 5, 0, ValidationReportFlag(0))
    signed = swarm.attest(await contracts[0].state(), MERGED, SLICES, (0, 1))
    return (await contracts[0].finalize(1, 0, MERGED, SLICES, signed)).block_number
