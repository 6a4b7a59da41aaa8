"""Nested swarms, in which an inner swarm takes part in an outer one as a single member
(docs/guides/advanced/nested-swarms.md).
"""

from typing import TYPE_CHECKING

from swarmp2p.common.lazy_exports import make_lazy_module_getattr_and_dir

__all__ = ["BlockingNestedPeer", "NestedPeer", "Outer", "create_delegate"]

if TYPE_CHECKING:
    from swarmp2p.peer.nested.delegate_contract import create_delegate
    from swarmp2p.peer.nested.nested_peer import BlockingNestedPeer, NestedPeer
    from swarmp2p.peer.nested.outer_swarm import Outer
else:
    __getattr__, __dir__ = make_lazy_module_getattr_and_dir(
        __name__,
        {
            "delegate_contract": ["create_delegate"],
            "nested_peer": ["BlockingNestedPeer", "NestedPeer"],
            "outer_swarm": ["Outer"],
        },
    )
