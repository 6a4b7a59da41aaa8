"""Lookup of the IPFS blocks in a content store by SHA-256: chunks, inner DAG nodes, and slices' leaf lists."""

import hashlib
import logging
import threading
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass

from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.binary_cids import parse_binary_cid
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, MAX_CHILDREN_PER_DAG_NODE, leaf_at, root

_log = logging.getLogger(__name__)


class BlockIndex:
    """An in-memory index of the IPFS blocks in a `ContentStore`. Blocking and thread-safe.

    The index reflects the store as of the last `refresh` and never writes to it. It takes about 200 bytes per chunk (1
    MB for a file of 1 GiB). The chunks themselves stay in the store.
    """

    def __init__(self, store: ContentStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._files: dict[Digest, bool] = {}
        """The digests of the indexed files, mapped to whether each was complete when it was indexed."""
        self._blocks: defaultdict[Digest, list[tuple[Digest, int | bytes]]] = defaultdict(list)
        """For each block, the files that contain it, each with the chunk index or the bytes of the inner node."""

    def read(self, digest: Digest, allowed_files: Collection[Digest] | None = None) -> bytes | None:
        """Return the verified block with this SHA-256 digest, or None if it is absent or unreadable.

        Args:
            digest: The block's digest.
            allowed_files: The digests of the files to search, or None for all files.
        """
        for file, location in self._locations(digest, allowed_files):
            if isinstance(location, bytes):
                return location
            try:
                return self._store.read_chunk(file, location)
            except (ContentUnavailable, ContentCorrupt):
                continue
            except OSError as error:
                _log.error("Could not read chunk %d of the stored file %s: %s", location, file.hex(), error)
        # A slice's leaf list is served as a block under the slice's digest (protocol section 5).
        leaf_list = self._store.leaf_list(digest) if allowed_files is None else None
        return leaf_list if leaf_list is not None and hashlib.sha256(leaf_list).digest() == digest else None

    def has(self, digest: Digest, allowed_files: Collection[Digest] | None = None) -> bool:
        """Return whether a chunk or inner node with this digest is stored, without reading or verifying it.

        Unlike `read`, this does not find the blocks that list the chunk hashes of a model slice.
        """
        locations = self._locations(digest, allowed_files)
        return any(isinstance(location, bytes) or self._has_chunk(file, location) for file, location in locations)

    def _locations(self, digest: Digest, allowed_files: Collection[Digest] | None) -> list[tuple[Digest, int | bytes]]:
        with self._lock:
            return [
                location
                for location in self._blocks.get(digest, ())
                if allowed_files is None or location[0] in allowed_files
            ]

    def _has_chunk(self, file: Digest, index: int) -> bool:
        if self._store.has(file):
            return True
        bitmap = self._store.held(file)
        return bitmap is not None and bool(bitmap[index // 8] >> index % 8 & 1)

    def refresh(self) -> None:
        """Update the index after files were added to or removed from the store."""
        files = {digest: self._store.has(digest) for digest in self._store.digests()}
        with self._lock:
            if files == self._files:
                return
            changed = {digest for digest in {*files, *self._files} if files.get(digest) != self._files.get(digest)}
            for block, locations in list(self._blocks.items()):
                self._blocks[block] = [location for location in locations if location[0] not in changed]
                if not self._blocks[block]:
                    del self._blocks[block]
            for digest in changed & files.keys():
                self._index_file(digest, files[digest])
            self._files = files

    def _index_file(self, digest: Digest, is_complete: bool) -> None:
        leaf_list = self._store.leaf_list(digest)
        if leaf_list is None:
            return
        for index in range(len(leaf_list) // HASH_SIZE):
            self._blocks[leaf_at(leaf_list, index)].append((digest, index))
        if not is_complete:
            return
        try:
            size = self._store.size(digest)
        except ContentUnavailable:
            return
        for node, block in root(leaf_list, size).nodes.items():
            self._blocks[node].append((digest, block))


@dataclass(frozen=True, slots=True)
class DagNode:
    """An inner node of a UnixFS file: its children's codecs and digests in order, and the file bytes they cover."""

    children: tuple[tuple[int, Digest], ...]
    size: int


def parse_dag_pb_node(block: bytes) -> DagNode:
    """Parse the dag-pb block of an inner UnixFS file node that has no data of its own.

    Raises:
        ContentCorrupt: The block is of another kind.
    """
    # Only the IPFS gateway and Bitswap parse nodes, and importing any part of py-libp2p imports all of it.
    import swarmp2p.common.name_servers  # noqa: F401

    from libp2p.bitswap.pb import dag_pb_pb2, unixfs_pb2

    try:
        node = dag_pb_pb2.PBNode.FromString(block)
        file = unixfs_pb2.Data.FromString(node.Data)
    except Exception as error:  # The name of protobuf's exception class depends on its version.
        raise ContentCorrupt(f"Could not parse the IPFS block as a UnixFS file node: {error}.") from error
    children = [child for child in (parse_binary_cid(link.Hash) for link in node.Links) if child is not None]
    if not 0 < len(children) == len(node.Links) <= MAX_CHILDREN_PER_DAG_NODE or file.Type != unixfs_pb2.Data.File:
        raise ContentCorrupt("The IPFS block is not a UnixFS file node in a layout that swarmp2p supports.")
    return DagNode(tuple(children), file.filesize)
