"""Lazy loading of modules that py-evm imports for features that a swarm's contracts do not use.

These modules take 40% of the embedded chain's start and 15% of its memory. Each one is imported only when one of its names is
called. Only the chain's own process does this, because other code may use eth-account, which subclasses `CamelModel`.
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import Any

LAZY_MODULES = {
    # The next two compute tables for elliptic curves, which the swarm's contracts do not use.
    "eth.precompiles.bls12_381": (
        "bls12_g1_add",
        "bls12_g1_msm",
        "bls12_g2_add",
        "bls12_g2_msm",
        "bls12_map_fp2_to_g2",
        "bls12_map_fp_to_g1",
        "bls12_pairing_check",
    ),
    "py_ecc.optimized_bn128.optimized_pairing": ("final_exponentiate", "pairing"),
    "eth_utils.network": ("Network", "name_from_chain_id", "network_from_chain_id", "short_name_from_chain_id"),
    "eth_utils.pydantic": ("CamelModel",),
}
"""The modules to load lazily, each with the names that its package imports from it."""


def install_lazy_modules() -> None:
    """Register placeholders for these modules. This has an effect only before their packages are imported."""
    for module, names in LAZY_MODULES.items():
        if module not in sys.modules:
            sys.modules[module] = _make_placeholder_module(module, names)


def _make_placeholder_module(module: str, names: tuple[str, ...]) -> ModuleType:
    placeholder = ModuleType(module)

    def load_attribute(name: str) -> Any:
        if name.startswith("__"):  # Code that scans all modules asks for dunder attributes.
            raise AttributeError(name)
        if sys.modules.get(module) is placeholder:
            del sys.modules[module]
        return getattr(import_module(module), name)

    def make_lazy_class(name: str) -> type:
        """Return a placeholder that imports the real object when called. It is a class because annotations may refer to
        it.
        """
        return type(name, (), {"__new__": lambda _, *args, **kwargs: load_attribute(name)(*args, **kwargs)})

    vars(placeholder).update({name: make_lazy_class(name) for name in names}, __getattr__=load_attribute)
    return placeholder
