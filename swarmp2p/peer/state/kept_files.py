"""What keeps the files in a peer's content store from being deleted or overwritten."""

import threading
from collections import defaultdict
from dataclasses import dataclass, field

import trio

from swarmp2p.core.types import Address, Digest


@dataclass
class KeptFiles:
    """The pins and locks that the garbage collector and the merge respect."""

    publishes_models: bool = False
    """Whether the store publishes `Context.public_digests` to an IPFS node, so that it has to keep all of them."""
    pinned_digests: frozenset[Digest] = frozenset()
    """Files that stay in the store although no round needs them."""
    extension_pins: dict[object, frozenset[Digest]] = field(default_factory=dict)
    """The files that each extension keeps in the store."""
    handed_out: dict[object, Digest] = field(default_factory=dict)
    """At a founder, the last model of each kind that the application has got, so that it can still release that one."""
    good_models: dict[Address, Digest] = field(default_factory=dict)
    """The last good model of this member, and at the founder, those that the others have reported."""
    leftovers: frozenset[Digest] = frozenset()
    """The files that were stored when the peer started."""
    doomed: frozenset[Digest] = frozenset()
    """The files that the next collection deletes at once, unless they are needed. It then empties this set."""
    last_gc_head: Digest | None = None
    """The latest head that was stored locally during a garbage collection. Its merge inputs have been deleted."""
    own_update_lock: trio.Lock = field(default_factory=trio.Lock)
    """A lock that blocks garbage collection from when this peer's update is stored until `store.update` names it."""
    slice_write_locks: defaultdict[int, threading.Lock] = field(default_factory=lambda: defaultdict(threading.Lock))
    """For each slice, the lock that keeps a leader's unverified chunks from replacing those that this peer merges."""
