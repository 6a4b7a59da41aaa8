"""Differential tests of the fast EVM against py-evm: results, gas, logs and storage."""

import random
from typing import Any

import pytest
from eth.constants import BLANK_ROOT_HASH
from eth.db.atomic import AtomicDB
from eth.vm import opcode_values as op
from eth.vm.execution_context import ExecutionContext
from eth.vm.forks.london.state import LondonState
from eth.vm.message import Message

from swarmp2p.control.devchain.embedded.interpreter import FastEvmState
from tests.long_runs import long_cases

CONTRACT, SENDER = b"\x01" * 20, b"\x02" * 20
COMMON = [
    op.ADD, op.SUB, op.MUL, op.DIV, op.LT, op.GT, op.EQ, op.ISZERO, op.AND, op.OR, op.NOT, op.SHL, op.SHR, op.SAR, op.SLT,
    op.BYTE, op.SIGNEXTEND, op.EXP, op.POP, op.JUMPDEST, op.CALLDATALOAD, op.CALLER, op.GAS, op.PC, op.MSIZE,
]  # fmt: skip
OFFSET_OPCODES = [op.MSTORE, op.MSTORE8, op.MLOAD, op.SHA3, op.SLOAD, op.SSTORE, op.LOG1, op.CODECOPY]
"""Opcodes that take an offset or slot, and are given small operands."""
EDGES = [0, 1, 31, 32, 255, 256, 2**255, 2**256 - 1]
ENDS = [op.RETURN, op.REVERT, op.STOP, op.JUMP, 0xFE]


def random_bytecode(random_: random.Random) -> bytes:
    """Mostly valid bytecode with occasional faults."""
    code = bytearray([op.CALLDATASIZE] * random_.randrange(100))
    for _ in range(random_.randrange(5, 120)):
        number = random_.choice([*EDGES, *random_.randbytes(8), random_.randrange(2**256)])
        code += bytes([op.PUSH32]) + number.to_bytes(32, "big")
        kind = random_.random()
        if kind < 0.5:
            code.append(random_.choice(COMMON))
        elif kind < 0.7:
            code.append(random_.choice([op.DUP1, op.SWAP1]) + random_.randrange(4))
        elif kind < 0.9:
            size, place = random_.randrange(64), random_.choice([random_.randrange(96), random_.randrange(10_000)])
            code += (
                bytes([op.PUSH1, size, op.PUSH2]) + place.to_bytes(2, "big") + bytes([random_.choice(OFFSET_OPCODES)])
            )
        elif kind < 0.98:
            ahead = random_.randrange(1, 4)
            code += bytes([op.PUSH2]) + (len(code) + 4 + ahead).to_bytes(2, "big") + bytes([op.JUMPI])
            code += bytes([op.PC] * ahead) + bytes([op.JUMPDEST])
        else:
            code.append(random_.choice(ENDS))
    return bytes(code)


def outcome(kind: type[Any], code: bytes, gas: int) -> dict[str, Any]:
    """The result of calling a contract with this code."""
    context = ExecutionContext(b"\0" * 20, 7, 9, 1, b"\0" * 32, 30_000_000, (), 5, 11)
    state = kind(AtomicDB(), context, BLANK_ROOT_HASH)
    message = Message(gas, CONTRACT, SENDER, 0, bytes(range(1, 90)), code)
    transaction = state.get_transaction_context_class()(gas_price=1, origin=SENDER)
    found = state.computation_class.apply_message(state, message, transaction)
    return {
        "burns": found.should_burn_gas, "fails": found.is_error, "output": found.output, "gas": found.get_gas_remaining(),
        "refund": found.get_gas_refund(), "logs": found.get_log_entries(), "root": state.make_state_root(),
    }  # fmt: skip


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, 1, *long_cases(range(2, 8))])
def test_random_bytecode_matches_py_evm(seed: int) -> None:
    random_ = random.Random(seed)
    failed = 0
    for _ in range(60):
        code, gas = random_bytecode(random_), random_.choice([3_000, 1_000_000, 1_000_000])
        expected = outcome(LondonState, code, gas)
        assert outcome(FastEvmState, code, gas) == expected, code.hex()
        failed += expected["fails"]
    assert 10 < failed < 50  # both happen


@pytest.mark.parametrize("height", [1023, 1024, 1025])
def test_stack_limit_matches_py_evm(height: int) -> None:
    code = bytes([op.PC] + [op.DUP1] * (height - 1) + [op.POP, op.STOP])
    assert outcome(FastEvmState, code, 1_000_000) == outcome(LondonState, code, 1_000_000)
