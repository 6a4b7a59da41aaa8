"""Read-only access to a content store that keeps its files in an IPFS node, for audits."""

from os import PathLike
from pathlib import Path

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.kubo import KuboApi
from swarmp2p.dataplane.content.partial_files import StoredFileMetadata
from swarmp2p.dataplane.content.published_files import UPLOADED_FILE_METADATA_DIR
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.dataplane.content.unixfs import leaf_at


class KuboStoreReader(StoreDirectoryReader):
    """A read-only view of the files in a `KuboStore` directory and in its IPFS node, by digest.

    Args:
        folder: The store's directory.
        api: The multiaddr of the node's RPC API.
        auth: The user name and password, if the node requires them.

    Raises:
        StoreUnreachable: The node does not respond, refuses the request, or is too old.
        ConfigError: `api` is not the multiaddr of an HTTP API.
    """

    def __init__(self, folder: str | PathLike[str], api: str, *, auth: tuple[str, str] | None = None) -> None:
        super().__init__(folder)
        self._records_dir = Path(folder) / UPLOADED_FILE_METADATA_DIR
        self._api = KuboApi(api, auth=auth)
        try:
            self._api.check_version(0.0)
        except BaseException:
            self._api.close()
            raise

    def read_chunk(self, name: Digest, index: int) -> bytes:
        """Read one chunk of a file from the directory, or else from the IPFS node. A chunk from the node is not
        verified.

        Raises:
            ContentUnavailable: Neither has the chunk.
            StoreUnreachable: The node does not respond or refuses the request.
        """
        try:
            return super().read_chunk(name, index)
        except ContentUnavailable:
            leaf_list = self._published_leaf_list(name)
            leaf = leaf_at(leaf_list, index) if leaf_list is not None and index >= 0 else b""
            block = self._api.get_block(leaf) if leaf else None
            if block is None:
                raise
            return block

    def _read_leaf_list(self, name: Digest) -> bytes | None:
        local = super()._read_leaf_list(name)
        return local if local is not None else self._published_leaf_list(name)

    def _published_leaf_list(self, name: Digest) -> bytes | None:
        record = StoredFileMetadata.read(self._records_dir / name.hex())
        return record.spans[0].leaf_list if record is not None and record.spans[0].name == name else None

    def close(self) -> None:
        """Close the connections to the IPFS node."""
        self._api.close()
