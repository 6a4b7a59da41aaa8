"""Lazy loading of modules that third-party libraries import for features that commands rarely use.

Without the placeholders, a peer exceeds the 150 MB that small devices allow it, and the embedded chain's start takes 70%
longer. Each module is imported only when one of its names is used. Only the command line does this, never an application
that embeds a peer.
"""

import sys
from collections.abc import Mapping
from importlib import import_module
from types import ModuleType
from typing import Any

LAZY_MODULES = {
    "eth_utils.network": ("Network", "name_from_chain_id", "network_from_chain_id", "short_name_from_chain_id"),
    "eth_utils.pydantic": ("CamelModel",),
    "httpx._main": ("main",),  # Pulls in rich and pygments.
    "libp2p.discovery.mdns.mdns": ("MDNSDiscovery", "create_mdns_discovery"),  # Pulls in zeroconf.
    "libp2p.peer.persistent": tuple(
        f"create_{mode}_{backend}peerstore"
        for mode in ("sync", "async")
        for backend in ("", "sqlite_", "memory_", "leveldb_", "rocksdb_")
    ),
    "libp2p.security.tls.autotls.acme": ("ACMEClient", "compute_b36_peer_id"),  # This and the next pull in requests.
    "libp2p.security.tls.autotls.broker": ("BrokerClient",),
    "libp2p.transport.websocket.transport": ("WebsocketTransport",),
}
"""The modules to load lazily, each with the names that its package imports from it."""

LAZY_CHAIN_MODULES = {
    # These compute tables for elliptic curves, which the swarm's contracts do not use.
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
}
"""The same for the embedded chain's own process."""


def install_lazy_modules(modules: Mapping[str, tuple[str, ...]] = LAZY_MODULES) -> None:
    """Register placeholders for `modules`. This has an effect only before their packages are imported."""
    for module, names in modules.items():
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

    class LazyName:
        """A stand-in for a function or a class, which imports the real one when it is called or subclassed."""

        def __init__(self, name: str) -> None:
            self._name = name

        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return load_attribute(self._name)(*args, **kwargs)

        def __mro_entries__(self, bases: object) -> tuple[type]:
            return (load_attribute(self._name),)

        def __instancecheck__(self, value: object) -> bool:
            return sys.modules.get(module) is not placeholder and isinstance(value, load_attribute(self._name))

        def __or__(self, other: object) -> object:  # Python 3.13 evaluates annotations such as `Name | None`.
            return Any

        __ror__ = __or__

    vars(placeholder).update({name: LazyName(name) for name in names}, __getattr__=load_attribute)
    return placeholder
