"""The compiled contract on the embedded chain's interpreter, without blocks and transactions."""

from typing import Any

import eth.vm.execution_context
import eth.vm.message
from eth.chains.base import MiningChain
from eth.db.atomic import AtomicDB
from eth.vm.forks.london import LondonVM
from eth_abi.abi import encode

from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.abi_codec import decode_contract_state, load_compiled_contract, swarm_config_to_abi_tuple
from swarmp2p.control.devchain.embedded.interpreter import FastEvmState
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.eip712 import Domain, domain_separator
from swarmp2p.core.types import Address

CHAIN_ID = 31415
GAS = 10**9

# Typed as Any, because py-evm's aliases for bytes and int (Address, Hash32, BlockNumber) add nothing here.
ExecutionContext: Any = eth.vm.execution_context.ExecutionContext
Message: Any = eth.vm.message.Message
CONTRACT: Address = b"\xc0" * 20
DEPLOYER: Address = b"\xde" * 20


class CallReverted(Exception):
    """The contract reverted; `name` is its custom error's name."""

    def __init__(self, data: bytes) -> None:
        self.name = load_compiled_contract().error_name(data)
        super().__init__(load_compiled_contract().describe_revert(data))


class ContractOnEvm:
    """One deployed swarm. `number` and `timestamp` are the block's; the test moves them."""

    def __init__(self, config: Config, timestamp: int) -> None:
        class Chain(MiningChain):
            chain_id = CHAIN_ID
            vm_configuration: Any = ((0, LondonVM.configure(_state_class=FastEvmState)),)

        chain = Chain.from_genesis(AtomicDB(), {"difficulty": 1, "gas_limit": GAS, "timestamp": timestamp - 1})
        self._state: Any = chain.get_vm().state
        self.number, self.timestamp = 1, timestamp
        self._version = config.contracts
        compiled = load_compiled_contract("Swarm", self._version)
        random = [bytes(32)] if config.contracts > 2 else []
        code = compiled.bytecode + encode(compiled.constructor, [swarm_config_to_abi_tuple(config), *random])
        message = Message(gas=GAS, to=b"", sender=DEPLOYER, value=0, data=b"", code=code, create_address=CONTRACT)
        self._run(message, "apply_create_message")
        salt = self.state().salt
        self.domain = domain_separator(Domain(CHAIN_ID, CONTRACT, salt), keccak256)

    def call(self, sender: Address, name: str, *arguments: Any) -> bytes:
        """Call a function; what it changes stays.

        Raises:
            CallReverted: with the custom error's name.
        """
        data = load_compiled_contract("Swarm", self._version).functions[name].encode(*arguments)
        code = self._state.get_code(CONTRACT)
        message = Message(gas=GAS, to=CONTRACT, sender=sender, value=0, data=data, code=code)
        return self._run(message, "apply_message")

    def state(self) -> View:
        """`state()`, decoded."""
        return decode_contract_state(self.call(DEPLOYER, "state"), self._version)

    def _run(self, message: Any, how: str) -> bytes:
        state = self._state
        state.execution_context = ExecutionContext(
            coinbase=bytes(20),
            timestamp=self.timestamp,
            block_number=self.number,
            difficulty=1,
            mix_hash=bytes(32),
            gas_limit=GAS,
            prev_hashes=(bytes(32),),
            chain_id=CHAIN_ID,
            base_fee_per_gas=0,
        )
        context = state.get_transaction_context_class()(gas_price=0, origin=message.sender)
        computation = getattr(state.computation_class, how)(state, message, context)
        if computation.is_error:
            raise CallReverted(computation.output)
        output: bytes = computation.output
        return output
