"""Local development chains: the embedded chain, anvil, and networks of validators.

The exported names are imported lazily, because only the embedded chain needs the `chain` extra.
"""

from typing import TYPE_CHECKING

from swarmp2p.common.lazy_exports import make_lazy_module_getattr_and_dir

__all__ = ["run_anvil", "run_validators", "serve_chain"]

if TYPE_CHECKING:
    from swarmp2p.control.devchain.anvil import run_anvil
    from swarmp2p.control.devchain.embedded.server import serve_chain
    from swarmp2p.control.devchain.validators import run_validators
else:
    __getattr__, __dir__ = make_lazy_module_getattr_and_dir(
        __name__,
        {
            "anvil": ["run_anvil"],
            "embedded.server": ["serve_chain"],
            "validators": ["run_validators"],
        },
    )
