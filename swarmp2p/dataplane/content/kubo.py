"""A content store that keeps files locally and publishes selected ones through an IPFS node (Kubo)."""

import contextlib
import hashlib
import logging
import os
import re
import shutil
import socket
import threading
import time
import warnings
from collections.abc import Callable, Collection, Sequence
from functools import partial
from io import BytesIO
from itertools import pairwise
from os import PathLike
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import httpx
import ipfshttpclient
import requests
import urllib3
from ipfshttpclient import exceptions, multipart
from ipfshttpclient.http_common import multiaddr_to_url_data

from swarmp2p import timeouts
from swarmp2p.common.files import write_atomically
from swarmp2p.common.http_abort import RequestAborter
from swarmp2p.common.http_client import configure_requests_session, describe_network_error
from swarmp2p.common.http_proxies import ProxyConfigError, find_proxy_error_hint_template
from swarmp2p.common.http_responses import ResponseTooLargeError, ResponseTooSlowError
from swarmp2p.common.retries import Backoff
from swarmp2p.common.urls import redact_url
from swarmp2p.core.errors import ConfigError, ContentCorrupt, ContentUnavailable, QuotaExceeded, StoreUnreachable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.partial_files import StoredFileMetadata
from swarmp2p.dataplane.content.published_files import (
    OWNERS_FILE,
    PENDING_UNPIN_FILE_SUFFIX,
    UPLOADED_FILE_METADATA_DIR,
    mark_unowned_files,
    record_owner,
)
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, cid_text, leaf_at, root

_log = logging.getLogger(__name__)

API_BASE_PATH = "/api/v0"
MIN_KUBO_VERSION = (0, 37)
"""The oldest Kubo version that this module was tested with."""
OWN_IPFS_PIN_NAME = "swarmp2p"
"""The name of the pins that this store creates. Pins with other names are never modified."""
MIN_RETRY_DELAY, MAX_RETRY_DELAY = 0.1, 2.0
"""The range of seconds between retries. The delay doubles after each failure."""
LEAF_BLOCKS_PER_UPLOAD, INNER_DAG_NODES_PER_UPLOAD = 3, 64
"""The number of blocks in one upload. By default nginx accepts at most 1 MiB, and an inner node takes 8 KiB."""
PIN_TIMEOUT = "30s"
"""The time limit for pinning. Without one, the node would search the whole IPFS network for missing blocks."""
CIDS_PER_REQUEST = 100
"""The number of CIDs in one URL. Each takes 64 characters, and by default nginx accepts at most 8 KiB."""

# ipfshttpclient 0.7.0 still passes this parameter to urllib3 for every connection.
warnings.filterwarnings("ignore", message="The 'strict' parameter is no longer needed", category=FutureWarning)

_TRANSPORT_ERRORS = (
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.ProtocolError,
    exceptions.DecodingError,  # This is raised for a truncated response.
    httpx.DecodingError,
    requests.RequestException,
    urllib3.exceptions.HTTPError,
)
_PROXY_ERROR_HTTP_STATUSES = (502, 503, 504)
"""The HTTP statuses that a reverse proxy returns when the node behind it does not respond."""
_NODE_NOT_READY_ERROR_PATTERN = re.compile(
    r"context canceled|closed|shut(ting)? ?down|not ready|not initialized", re.IGNORECASE
)
"""A pattern for the error messages of a node that is starting or stopping."""
_NOT_FOUND_ERROR_PATTERN = re.compile(r"not found|could not find", re.IGNORECASE)
_DISK_FULL_ERROR_PATTERN = re.compile(r"no space left|quota|storage limit", re.IGNORECASE)


def read_ipfs_auth() -> tuple[str, str] | None:
    """Return the user and password for the IPFS node's API from `SWARMP2P_IPFS_AUTH`, or None if it has none.

    They come from the environment because other users of the machine can see the command line.
    """
    user, colon, password = os.environ.get("SWARMP2P_IPFS_AUTH", "").partition(":")
    return (user, password) if colon else None


def parse_api_address(api: str) -> tuple[str, str, tuple[str, str] | None]:
    """Split the multiaddr or URL of a Kubo node's RPC API into a multiaddr, a base path and any credentials.

    Raises:
        ConfigError: `api` is neither.
    """
    text = multiaddr = str(api)
    base_path = API_BASE_PATH
    auth = None
    try:
        url = urlsplit(text)
        if url.scheme in ("http", "https") and url.hostname and not (url.query or url.fragment or "@" in url.path):
            port = url.port or (443 if url.scheme == "https" else 80)
            protocol = "ip6" if ":" in url.hostname else "ip4" if re.fullmatch(r"[\d.]+", url.hostname) else "dns"
            multiaddr = f"/{protocol}/{url.hostname}/tcp/{port}/{url.scheme}"
            base_path = url.path.rstrip("/").removesuffix(API_BASE_PATH) + API_BASE_PATH
            if url.username is not None:
                auth = (unquote(url.username), unquote(url.password or ""))
        multiaddr_to_url_data(multiaddr, base_path)
    except (exceptions.AddressError, ValueError):
        raise ConfigError(
            f"Invalid IPFS API address: {text if text.startswith('/') else redact_url(text)!r}.",
            "Use a multiaddr such as /ip4/127.0.0.1/tcp/5001, which `ipfs config Addresses.API` prints for your node, "
            "or a URL such as http://127.0.0.1:5001.",
        ) from None  # The cause would repeat a password.
    return multiaddr, base_path, auth


class KuboApi:
    """A client for the RPC API of a Kubo IPFS node.

    Its methods raise `StoreUnreachable` if the node refuses a request, or still does not respond after `retry_timeout`.

    Args:
        api: The URL or multiaddr of the RPC API, such as `/ip4/127.0.0.1/tcp/5001`.
        auth: The user name and password, if `API.Authorizations` requires them.
        retry_timeout: Seconds for which requests to an unresponsive node are retried.

    Raises:
        ConfigError: `api` is not the address of an HTTP API.
    """

    def __init__(self, api: str, *, auth: tuple[str, str] | None = None, retry_timeout: float = 30.0) -> None:
        self._api, self._base_path, url_auth = parse_api_address(api)
        self._auth = auth or url_auth
        self._retry_timeout = retry_timeout
        self._closed = threading.Event()
        self._client = self._new_client()
        self._aborter = RequestAborter(self._client._client._session)
        self.completed_requests = 0

    def check_version(self, retry_timeout: float | None = None) -> str:
        """Return the node's version. Raise `StoreUnreachable` if the node is too old or does not respond."""
        timeout = timeouts.adapt(timeouts.IPFS_CONNECT)  # Only a frozen node is slow here, and a start waits for it.
        version = str(self._call("version", lambda client: client.version(timeout=timeout)["Version"], retry_timeout))
        numbers = re.findall(r"\d+", version)[:2]
        if len(numbers) < 2 or tuple(map(int, numbers)) < MIN_KUBO_VERSION:
            raise StoreUnreachable(
                f"The IPFS node at {self._api} runs Kubo {version}, but swarmp2p requires "
                f"{'.'.join(map(str, MIN_KUBO_VERSION))} or newer.",
                "Update Kubo.",
            )
        return version

    def add(self, digest: Digest, size: int, leaf_list: bytes, read_chunk: Callable[[int], bytes]) -> None:
        """Upload a file to the IPFS node and pin it, unless it is already pinned by anyone.

        The file is uploaded in small batches of blocks, because proxies reject large requests. `read_chunk` reads one
        chunk by its index.

        Raises:
            QuotaExceeded: The node's disk is full.
        """
        file_cid = cid_text(digest, size)
        if self._call("pin/ls", partial(_get_recursive_pin_name, file_cid=file_cid)) is not None:
            return
        chunks = range(len(leaf_list) // HASH_SIZE)
        for start in range(0, len(chunks), LEAF_BLOCKS_PER_UPLOAD):
            self._upload_blocks("raw", [read_chunk(index) for index in chunks[start : start + LEAF_BLOCKS_PER_UPLOAD]])
        nodes = list(root(leaf_list, size).nodes.values())
        for start in range(0, len(nodes), INNER_DAG_NODES_PER_UPLOAD):
            self._upload_blocks("dag-pb", nodes[start : start + INNER_DAG_NODES_PER_UPLOAD])
        opts = {"name": OWN_IPFS_PIN_NAME, "timeout": PIN_TIMEOUT}
        self._call("pin/add", lambda client: client.pin.add(file_cid, opts=opts))

    def _upload_blocks(self, codec: str, blocks: Sequence[bytes]) -> None:
        stored = self._call("block/put", partial(_put_blocks, codec=codec, blocks=blocks))
        if stored < len(blocks):
            raise StoreUnreachable(
                f"The IPFS node at {self._api} stored only {stored} of {len(blocks)} blocks.",
                "Check the IPFS node's log. The most common cause is a full disk.",
            )

    def unpin(self, file_cid: str) -> bool:
        """Remove this store's pin of a CID, leaving other pins alone. Return whether the CID now has no recursive pin."""

        def unpin(client: ipfshttpclient.Client) -> bool:
            name = _get_recursive_pin_name(client, file_cid)
            if name == OWN_IPFS_PIN_NAME:
                client.pin.rm(file_cid)
            return name in (None, OWN_IPFS_PIN_NAME)

        return self._call("pin/rm", unpin)

    def get_block(self, digest: Digest) -> bytes | None:
        """Return the unverified raw block with this SHA-256 from the IPFS node's own disk, or None if it is not there."""

        def get(client: ipfshttpclient.Client) -> bytes | None:
            try:
                return bytes(client.block.get(cid_text(digest, 0), offline=True))
            except exceptions.ErrorResponse as error:
                if _NOT_FOUND_ERROR_PATTERN.search(str(error)):
                    return None
                raise

        return self._call("block/get", get)

    def remove_blocks(self, cids: Sequence[str]) -> None:
        """Remove blocks without waiting for the node's garbage collection.

        Blocks that a pin needs are kept. To check that, the node scans all its pins for each block.
        """
        for start in range(0, len(cids), CIDS_PER_REQUEST):
            self._call("block/rm", partial(_remove_unpinned_blocks, cids=cids[start : start + CIDS_PER_REQUEST]))

    def close(self) -> None:
        """Close the connections, and make running calls fail. Idempotent."""
        self._closed.set()
        self._aborter.abort()
        self._client.close()

    def _new_client(self) -> ipfshttpclient.Client:
        client = ipfshttpclient.Client(
            self._api,
            self._base_path,
            session=True,
            auth=self._auth,
            timeout=(timeouts.IPFS_CONNECT, timeouts.IPFS_ANSWER),
        )
        connection = client._client  # ipfshttpclient has no public way to choose a proxy.
        configure_requests_session(connection._session, connection._base_url)
        if connection._session.proxies:
            # A specific address family would become part of the URL scheme, which proxies do not understand.
            connection._session.family = socket.AF_UNSPEC
        return client

    def _call[ResultT](
        self, command: str, work: Callable[[Any], ResultT], retry_timeout: float | None = None
    ) -> ResultT:
        """Run `work` with the HTTP client, retrying with backoff while the node does not respond."""
        deadline = time.monotonic() + (self._retry_timeout if retry_timeout is None else retry_timeout)
        backoff = Backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
        while True:
            if self._closed.is_set():
                raise StoreUnreachable(f"The connection to the IPFS node at {self._api} has been closed.")
            try:
                result = work(self._client)
            except ProxyConfigError as error:
                hint = find_proxy_error_hint_template(str(error))
                raise StoreUnreachable(f"The IPFS node at {self._api} cannot be reached: {error}.", hint) from None
            except (ResponseTooLargeError, ResponseTooSlowError) as error:
                hint = "Check that this is the address that `ipfs config Addresses.API` prints."
                raise StoreUnreachable(
                    f"The request `{command}` to the IPFS node at {self._api} failed: {error}.", hint
                ) from None
            except _TRANSPORT_ERRORS as error:
                last_error: Exception = error
            except exceptions.StatusError as error:
                if _http_status(error) not in _PROXY_ERROR_HTTP_STATUSES and not _NODE_NOT_READY_ERROR_PATTERN.search(
                    str(error)
                ):
                    raise self._refusal_error(command, error) from error
                last_error = error
            else:
                self.completed_requests += 1
                return result
            delay = backoff.next_delay()
            if self._closed.is_set() or time.monotonic() + delay > deadline:
                raise StoreUnreachable(
                    f"The IPFS node at {self._api} is not responding ({_summarize_error(last_error)}).",
                    "Start the node with `ipfs daemon`, or use the address that `ipfs config Addresses.API` prints.",
                ) from last_error
            _log.info(
                "The IPFS node at %s is not responding. Retrying after this error: %s",
                self._api,
                _summarize_error(last_error),
            )
            self._closed.wait(delay)

    def _refusal_error(self, command: str, error: exceptions.StatusError) -> StoreUnreachable | QuotaExceeded:
        detail = _summarize_error(error)
        if _DISK_FULL_ERROR_PATTERN.search(detail):
            return QuotaExceeded(
                f"The IPFS node at {self._api} is out of storage space: {detail}.",
                "Free up disk space on that node, or run `ipfs repo gc`.",
            )
        hint = {
            401: "Provide the username and password from the node's `API.Authorizations` setting, or those of "
            "its reverse proxy.",
            403: "Provide the username and password from the node's `API.Authorizations` setting, or grant this "
            "peer access in that setting.",
            404: "Use the address of the node's RPC API (`ipfs config Addresses.API`), not that of its gateway.",
            405: "Use the address of the node's RPC API (`ipfs config Addresses.API`), not that of its gateway.",
            413: "Configure the node's reverse proxy to accept requests of 1 MiB.",
            414: "Configure the node's reverse proxy to accept URLs of 8 KiB.",
        }.get(_http_status(error), "Check the IPFS node's log, and run `ipfs repo verify` to check its stored data.")
        return StoreUnreachable(f"The IPFS node at {self._api} rejected the request `{command}`: {detail}.", hint)


# Commands that ipfshttpclient lacks, or supports only for a single block


def _put_blocks(client: ipfshttpclient.Client, codec: str, blocks: Sequence[bytes]) -> int:
    """Store blocks in the IPFS node and return how many were stored. Failures are explained in an HTTP trailer, which
    is not read.
    """
    body, headers = multipart.stream_files([BytesIO(block) for block in blocks])
    opts = {"cid-codec": codec, "mhtype": "sha2-256"}
    return len(client._client.request("/block/put", opts=opts, data=body, headers=headers, decoder="json"))


def _remove_unpinned_blocks(client: ipfshttpclient.Client, cids: Sequence[str]) -> None:
    """Remove blocks from the IPFS node, ignoring those that are absent or that a pin needs."""
    client._client.request("/block/rm", cids, opts={"force": "true"}, decoder="json")


def _get_recursive_pin_name(client: ipfshttpclient.Client, file_cid: str) -> str | None:
    """Return the name of a CID's recursive pin, which is often empty, or None if it is not pinned."""
    try:
        pins = _list_pins(client, file_cid)
    except exceptions.ErrorResponse as error:
        if "not pinned" in str(error):
            return None
        raise
    # Kubo 0.37 returns names only when all pins are listed.
    return pins.get(file_cid) or _list_pins(client).get(file_cid, "")


def _list_pins(client: ipfshttpclient.Client, *cids: str) -> dict[str, str]:
    """Return the names of the recursive pins of `cids`, or of all pins if none are given, by CID."""
    listing = client.pin.ls(*cids, type="recursive", opts={"names": True}).as_json()
    return {pinned_cid: str(pin.get("Name", "")) for pinned_cid, pin in listing.get("Keys", {}).items()}


def _http_status(error: exceptions.StatusError) -> int:
    """Return the HTTP status of an error, or 0 if the error occurred in the middle of a response."""
    return getattr(getattr(error.original, "response", None), "status_code", 0)


def _summarize_error(error: Exception) -> str:
    """Describe an error in one line."""
    lines = describe_network_error(error).partition(" for url:")[0].strip().splitlines()
    return lines[0][:300].rstrip(".") if lines else type(error).__name__


INITIAL_CONNECT_TIMEOUT = 5.0
"""Seconds to wait for the node when the store is opened. This is short, because the address may be mistyped."""
MAX_SECONDS_PER_BLOCK_REMOVAL = 0.1
"""Seconds that the node may take to remove one block, for which it scans all its pins.

If it takes longer, old models are left to its garbage collection.
"""


class KuboStore(EmbeddedStore):
    """An on-disk content store (`EmbeddedStore`) that can also publish files through a Kubo IPFS node (see
    `Publishes`).

    Give each peer its own node, because pins are distinguished only by name.

    Args:
        folder: The store's directory, used by one process at a time. It may be that of an `EmbeddedStore`. Files that
            it has published and no longer holds are copied back from the node.
        api: The URL or multiaddr of the node's RPC API, such as `/ip4/127.0.0.1/tcp/5001`.
        quota: The maximum size of the content in bytes, or None to use as much as the disk allows.
        auth: The user name and password, if the node requires them.
        patience: Seconds for which requests to an unresponsive node are retried, for example while it restarts. After
            that, operations that need the node raise `StoreUnreachable`.
        lazy: Whether to contact the node only when there is something to publish, so that the store opens without it.

    Raises:
        StoreUnreachable: The node does not respond, refuses the request, or is too old.
        ConfigError: `api` is neither a URL nor a multiaddr.
        QuotaExceeded: There is no space for the files that have to be copied back.
    """

    def __init__(
        self,
        folder: str | PathLike[str],
        api: str,
        *,
        quota: int | None = None,
        auth: tuple[str, str] | None = None,
        patience: float = 30.0,
        lazy: bool = False,
    ) -> None:
        self._records_dir = Path(folder).absolute() / UPLOADED_FILE_METADATA_DIR
        self._node_lock = threading.Lock()
        """A lock that is held until uploaded blocks are pinned, and while blocks are removed, because files can share
        blocks.
        """
        self._warned_slow_removal = False
        self._is_connected = False
        self._swarm = ""
        self._api = KuboApi(api, auth=auth, retry_timeout=patience)
        with contextlib.ExitStack() as undo:
            undo.callback(self._api.close)
            super().__init__(folder, quota=quota)
            undo.callback(super().close)
            self._records_dir.mkdir(exist_ok=True, mode=0o700)
            self._initial_records = set(self._records_dir.iterdir())
            """The records that existed at startup."""
            if not lazy:
                self._connect(min(patience, INITIAL_CONNECT_TIMEOUT))
            undo.pop_all()

    def _connect(self, retry_timeout: float | None = None) -> None:
        if not self._is_connected:
            self._api.check_version(retry_timeout)
            self._restore_from_node()
            self._is_connected = True

    def _restore_from_node(self) -> None:
        """Copy into the local store the published files that only the IPFS node holds."""
        shutil.rmtree(self._folder / "copies", ignore_errors=True)
        for path in sorted(self._initial_records):
            record = StoredFileMetadata.read(path)
            if record is None:
                path.unlink(missing_ok=True)
            elif path.suffix != PENDING_UNPIN_FILE_SUFFIX and not self.has(record.spans[0].name):
                self._restore_file(record)

    def _restore_file(self, record: StoredFileMetadata) -> None:
        file_span, *slices = record.spans
        part = self.begin(file_span.name, record.size, file_span.leaf_list)
        for span in slices:
            part.target(span.first, span.leaf_list, span.name)
        for index in part.missing():
            block = self._api.get_block(file_span.leaf(index))
            if block is not None and hashlib.sha256(block).digest() == file_span.leaf(index):
                part.write_chunks(index, block)
        if part.missing():
            _log.warning(
                "The IPFS node has lost part of the file %s. The file will be downloaded again.", file_span.name.hex()
            )
        else:
            part.finish(file_span.name)

    # Publishing and withdrawing

    def publishing_progress(self) -> int:
        """Return the number of requests that the node has completed."""
        return self._api.completed_requests

    def publish_for(self, swarm: str, is_successor: bool) -> None:
        """Choose the swarm whose files `publish` replaces.

        Args:
            swarm: The swarm's identifier.
            is_successor: Whether published files without a recorded owner are another swarm's.
        """
        self._swarm = swarm
        if is_successor and not (self._folder / OWNERS_FILE).exists():
            record_owner(self._folder, "earlier", [path.name for path in self._initial_records if not path.suffix])

    def publish(self, files: Collection[Digest]) -> None:
        """Upload `files` to the IPFS node and pin them, and mark the swarm's other files for removal by `withdraw`.
        Files that are not stored are skipped.

        Raises:
            StoreUnreachable: The node does not respond or refuses the request.
            QuotaExceeded: The node's disk is full.
        """
        self._connect()
        for digest in filter(self.has, files):
            try:
                self._publish_file(digest)
            except (ContentUnavailable, ContentCorrupt):
                if self.has(digest):  # Skip a file that was removed in the meantime, or turned out to be damaged.
                    raise
        mark_unowned_files(self._folder, record_owner(self._folder, self._swarm, [digest.hex() for digest in files]))

    def _publish_file(self, digest: Digest) -> None:
        file_span, size, path = self.spans(digest)[0], self.size(digest), self._records_dir / digest.hex()
        with self._node_lock:
            path.with_suffix(PENDING_UNPIN_FILE_SUFFIX).unlink(missing_ok=True)
            if not path.exists():
                write_atomically(path, StoredFileMetadata(size, (file_span,)).encode())
            self._api.add(digest, size, file_span.leaf_list, lambda index: self.read_chunk(digest, index))

    def withdraw(self) -> bool:
        """Unpin one file that is no longer published, and remove its blocks from the node.

        Returns:
            False if there was no such file.

        Raises:
            StoreUnreachable: The node does not respond or refuses the request.
        """
        path = next(self._records_dir.glob("*" + PENDING_UNPIN_FILE_SUFFIX), None)
        if path is None:
            return False
        record = StoredFileMetadata.read(path)
        if record is not None and self._unpin(path, record):
            self._remove_blocks(
                _block_cids(record), even_if_slow=not self._initial_records.isdisjoint((path, path.with_suffix("")))
            )
        path.unlink(missing_ok=True)
        return True

    def _unpin(self, path: Path, record: StoredFileMetadata) -> bool:
        with self._node_lock:  # The file may have been published again in the meantime.
            return path.exists() and self._api.unpin(cid_text(record.spans[0].name, record.size))

    def _remove_blocks(self, blocks: list[str], *, even_if_slow: bool) -> None:
        for first, end in pairwise((0, *range(1, len(blocks), CIDS_PER_REQUEST), len(blocks))):
            start = time.monotonic()
            with self._node_lock:
                self._api.remove_blocks(blocks[first:end])
            if not even_if_slow and time.monotonic() - start > MAX_SECONDS_PER_BLOCK_REMOVAL * (end - first):
                if not self._warned_slow_removal:
                    _log.warning(
                        "Removing old models from the IPFS node is slow because it has many pins. Run `ipfs "
                        "repo gc` periodically, or start the node with `ipfs daemon --enable-gc`."
                    )
                self._warned_slow_removal = True
                return

    def close(self) -> None:
        """Close the connections to the node, which ends a running `publish`, and the store's open files."""
        self._api.close()
        super().close()


def _block_cids(record: StoredFileMetadata) -> list[str]:
    """Return the CIDs of all IPFS blocks of a file, both the inner nodes and the leaves of its Merkle tree."""
    leaf_list = record.spans[0].leaf_list
    leaves = dict.fromkeys(leaf_at(leaf_list, i) for i in range(len(leaf_list) // HASH_SIZE))
    return [
        *(cid_text(node, CHUNK_SIZE + 1) for node in root(leaf_list, record.size).nodes),
        *(cid_text(leaf, 0) for leaf in leaves),
    ]
