"""Conformance checks for built-in and custom implementations of `ContentStore`."""

import inspect
import tempfile
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import cast

import numpy as np

from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.interface import ContentStore, OpenStore, PartFinishesUnflushed, PartFlushesChunks
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, Hashed, hash_bytes, leaf_at, slice_digest
from swarmp2p.testing.memory_swarm import open_memory_swarm
from swarmp2p.testing.round_checks import (
    DEFAULT_TIMEOUT,
    MEMBER_NAMES,
    StepLearner,
    check_weighted_mean_rounds,
    failing_as_assertion,
    step_arguments,
)
from swarmp2p.testing.running import run_blocking

_THREADS = 4
_TEST_FILE_SIZES = (0, 1, CHUNK_SIZE - 1, CHUNK_SIZE, CHUNK_SIZE + 1, 3 * CHUNK_SIZE, 5 * CHUNK_SIZE + 77)


def check_content_store(
    maker: OpenStore | Callable[[], ContentStore], *, persistent: bool = True, timeout: float = DEFAULT_TIMEOUT
) -> None:
    """Check that an implementation satisfies the `ContentStore` interface. This call blocks.

    The check calls the store's methods, also from several threads, and reopens it. Finally, three real peers with this
    store merge a round, restart, and merge another.

    Args:
        maker: A function that opens the store in a directory, as for `SwarmPeer.open(content=…)`. A new directory must
            give an empty store, and any quota must be at least 10 MiB. The check closes each store. With
            `persistent=False`, the function may take no argument instead.
        persistent: Whether the store keeps its content when it is closed. If not, it stays open while its peer restarts.
        timeout: The seconds within which the peers must finish.

    Raises:
        AssertionError: At the first check that fails.

    Example:
        ```python
        check_content_store(MyStore)
        ```
    """
    takes_folder = _requires_argument(maker)
    if persistent and not takes_folder:
        raise ConfigError(
            "The check cannot reopen a store whose function takes no directory.",
            "Pass a function that opens it in a directory, or persistent=False.",
        )
    with tempfile.TemporaryDirectory(prefix="swarmp2p-") as temporary:
        folders = (Path(temporary) / str(number) for number in count())

        def open_store(folder: Path) -> ContentStore:
            return cast(OpenStore, maker)(folder) if takes_folder else cast(Callable[[], ContentStore], maker)()

        _check_methods(lambda: open_store(next(folders)))
        can_reopen = persistent and takes_folder
        if can_reopen:
            _check_reopening(partial(open_store, next(folders)))
        with simplify_user_facing_errors(), ExitStack() as stack:
            contents = [
                open_store if can_reopen else stack.enter_context(closing(open_store(next(folders))))
                for _ in MEMBER_NAMES
            ]
            run_blocking(partial(_check_in_swarm, contents, timeout))


def _requires_argument(function: Callable[..., object]) -> bool:
    try:
        inspect.signature(function).bind()
    except TypeError:
        return True
    except ValueError:  # A function of a C extension may have no signature.
        pass
    return False


async def _check_in_swarm(contents: Sequence[ContentStore | OpenStore], timeout: float) -> None:
    async with AsyncExitStack() as stack:
        with failing_as_assertion("The founder cannot store the initial model"):
            arguments = step_arguments(len(MEMBER_NAMES))
            swarm = await stack.enter_async_context(
                open_memory_swarm(StepLearner(), MEMBER_NAMES, content=contents[0], **arguments)
            )
        swarm.options = {name: {"content": content} for name, content in zip(MEMBER_NAMES, contents, strict=True)}
        await check_weighted_mean_rounds(swarm.peer, MEMBER_NAMES, timeout)


def _check_methods(maker: Callable[[], ContentStore]) -> None:
    for check in (
        _check_file_round_trips,
        _check_invalid_requests,
        _check_partly_downloaded_file,
        _check_multi_chunk_writes,
        _check_file_assembly_from_slices,
        _check_finishing_unflushed_file,
        _check_identical_file_slices,
        _check_stored_chunks_are_reused,
        _check_garbage_collection,
        _check_threads,
    ):
        store = maker()
        try:
            check(store)
        finally:
            store.close()


def _check_threads(store: ContentStore) -> None:
    data = _sample_bytes(_THREADS * CHUNK_SIZE)
    part = store.assemble("threads", len(data))
    start = threading.Barrier(_THREADS)

    def work(index: int) -> None:
        own = bytes([index]) * 1000
        start.wait()
        part.write_chunks(index, _chunk_at(data, index))
        for content in (own, b"stored by every thread"):
            assert store.read(store.put(content).digest) == content, "read() returned other bytes than put() stored"

    with failing_as_assertion("The store must work from several threads at once"):
        with ThreadPoolExecutor(_THREADS) as pool:
            list(pool.map(work, range(_THREADS)))
        part.finish(hash_bytes(data).digest)


def _check_reopening(reopen: Callable[[], ContentStore]) -> None:
    data = _sample_bytes(3 * CHUNK_SIZE)
    with closing(reopen()) as store:
        stored = store.put(data[CHUNK_SIZE:])
        part = store.assemble("round-1", len(data))
        part.write_chunks(0, _chunk_at(data, 0))
        name = part.seal_slice(0, 1)
        part.flush()
    with closing(reopen()) as store:
        assert store.has(stored.digest), "A stored file must still be there after the store is closed and reopened"
        assert store.read(stored.digest) == data[CHUNK_SIZE:], "A stored file has changed in the reopened store"
        assert store.held(name) == b"\x01", "A sealed and flushed slice must still be served by the reopened store"
        assert store.read_chunk(name, 0) == _chunk_at(data, 0), "A sealed slice has changed in the reopened store"
        assert 0 not in store.assemble("round-1", len(data)).missing(), (
            "assemble() must resume with the sealed slices from before the store was reopened"
        )


def _sample_bytes(size: int) -> bytes:
    counters = np.arange(-(-size // 3), dtype="<u4")
    return counters.view(np.uint8).reshape(-1, 4)[:, :3].tobytes()[:size]


def _chunk_at(data: bytes, index: int) -> bytes:
    return data[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]


def _call_raises_error(error: type[Exception], function: Callable[[], object]) -> bool:
    try:
        function()
    except error:
        return True
    return False


def _check_file_round_trips(store: ContentStore) -> None:
    for size in _TEST_FILE_SIZES:
        data = _sample_bytes(size)
        hashed = hash_bytes(data)
        assert not store.has(hashed.digest)
        assert store.leaf_list(hashed.digest) is None
        assert store.held(hashed.digest) is None
        assert store.put(data) == hashed, "put() must return the content's digest, size and chunk hashes (leaf list)"
        assert store.put(data) == hashed, "put() must return the same result when the same content is stored twice"
        assert store.has(hashed.digest)
        assert store.size(hashed.digest) == size
        assert store.read(hashed.digest) == data
        assert store.read(hashed.digest, 5, 10) == data[5:15]
        assert store.read(hashed.digest, CHUNK_SIZE - 3, 7) == data[CHUNK_SIZE - 3 : CHUNK_SIZE + 4], (
            "read() returned wrong bytes across a chunk boundary"
        )
        assert store.read(hashed.digest, size + 5, 7) == b""
        assert store.path(hashed.digest).read_bytes() == data
        assert store.leaf_list(hashed.digest) == hashed.leaf_list
        _check_stored_chunk_bitmap(store, hashed, set(range(len(hashed.leaf_list) // HASH_SIZE)))
        assert store.begin(hashed.digest, size, hashed.leaf_list).missing() == []
    assert store.used() == sum(_TEST_FILE_SIZES)
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder) / "copy"
        store.export(hashed.digest, copy)
        assert copy.read_bytes() == data
        assert [path.name for path in Path(folder).iterdir()] == ["copy"]
        copy.write_bytes(b"from a file")
        assert store.put(copy) == hash_bytes(b"from a file")
        assert copy.exists()
        scratch = store.scratch()
        scratch.write_bytes(b"moved")
        assert store.put(scratch, move=True) == hash_bytes(b"moved")
        assert not scratch.exists()


def _check_stored_chunk_bitmap(store: ContentStore, hashed: Hashed, indexes: set[int]) -> None:
    bitmap = store.held(hashed.digest)
    assert bitmap is not None
    assert {i for i in range(8 * len(bitmap)) if bitmap[i // 8] >> i % 8 & 1} == indexes


def _check_invalid_requests(store: ContentStore) -> None:
    data = _sample_bytes(2 * CHUNK_SIZE)
    hashed = hash_bytes(data)
    assert _call_raises_error(ContentUnavailable, lambda: store.size(hashed.digest))
    assert _call_raises_error(ContentUnavailable, lambda: store.read(hashed.digest))
    assert _call_raises_error(ContentUnavailable, lambda: store.path(hashed.digest))
    assert _call_raises_error(ContentUnavailable, lambda: store.read_chunk(hashed.digest, 0))
    assert _call_raises_error(
        ContentCorrupt, lambda: store.begin(hashed.digest, hashed.size, bytes(len(hashed.leaf_list)))
    )
    assert _call_raises_error(ContentCorrupt, lambda: store.begin(hashed.digest, hashed.size, hashed.leaf_list[:-1]))
    assert _call_raises_error(ContentCorrupt, lambda: store.begin(hashed.digest, hashed.size - 1, hashed.leaf_list))
    for name in ("", "A", "a/b", "..", "x" * 65):
        assert _call_raises_error(ValueError, lambda name=name: store.assemble(name, 1)), name  # type: ignore[misc]
    store.put(data)
    for index in (-1, 2):
        assert _call_raises_error(ContentUnavailable, lambda index=index: store.read_chunk(hashed.digest, index))  # type: ignore[misc]


def _check_partly_downloaded_file(store: ContentStore) -> None:
    data = _sample_bytes(3 * CHUNK_SIZE + 9)
    hashed = hash_bytes(data)
    part = store.begin(hashed.digest, hashed.size, hashed.leaf_list)
    target = part.target(0, hashed.leaf_list, hashed.digest)
    assert (target.object, target.leaf_list) == (hashed.digest, hashed.leaf_list)
    assert store.leaf_list(hashed.digest) == hashed.leaf_list, (
        "leaf_list() must return the chunk hashes before any chunk has been downloaded"
    )
    assert target.missing() == [0, 1, 2, 3]
    target.write_chunks(2, memoryview(_chunk_at(data, 2)))
    target.write_chunks(3, _chunk_at(data, 3))
    assert _call_raises_error(ContentCorrupt, lambda: target.write_chunks(0, _chunk_at(data, 1)))
    assert _call_raises_error(ContentCorrupt, lambda: target.write_chunks(3, _chunk_at(data, 3)[:-1]))
    assert target.missing() == [0, 1]
    assert target.missing(1, 3) == [1]
    _check_stored_chunk_bitmap(store, hashed, {2, 3})
    assert store.used() == CHUNK_SIZE + 9
    assert store.read_chunk(hashed.digest, 3) == _chunk_at(data, 3)
    assert _call_raises_error(ContentUnavailable, lambda: store.read_chunk(hashed.digest, 0))
    assert not store.has(hashed.digest)
    assert store.digests() == {hashed.digest}
    assert _call_raises_error(ContentUnavailable, lambda: part.finish(hashed.digest))
    target.write_chunks(0, _chunk_at(data, 0))
    target.write_chunks(1, _chunk_at(data, 1))
    part.finish(hashed.digest)
    part.finish(hashed.digest)
    assert store.read(hashed.digest) == data
    assert store.used() == len(data)


def _check_multi_chunk_writes(store: ContentStore) -> None:
    data = _sample_bytes(4 * CHUNK_SIZE + 9)
    hashed = hash_bytes(data)
    target = store.begin(hashed.digest, hashed.size, hashed.leaf_list).target(0, hashed.leaf_list, hashed.digest)
    wrong = _chunk_at(data, 1) + _chunk_at(data, 1)
    assert _call_raises_error(ContentCorrupt, lambda: target.write_chunks(1, wrong))
    assert target.missing() == [0, 1, 2, 3, 4], "write_chunks() must write no chunks if one of them is corrupted"
    target.write_chunks(1, data[CHUNK_SIZE : 3 * CHUNK_SIZE])
    assert target.missing() == [0, 3, 4]
    part = store.assemble("several", len(data))
    assert part.write_chunks(3, data[3 * CHUNK_SIZE :]) == hashed.leaf_list[3 * HASH_SIZE :]
    assert part.write_chunks(0, data[: 3 * CHUNK_SIZE]) == hashed.leaf_list[: 3 * HASH_SIZE]
    assert _call_raises_error(ValueError, lambda: part.write_chunks(0, data[: CHUNK_SIZE + 1]))
    assert _call_raises_error(ValueError, lambda: part.write_chunks(4, data[3 * CHUNK_SIZE :]))
    part.finish(hashed.digest)
    assert store.read(hashed.digest) == data


def _check_file_assembly_from_slices(store: ContentStore) -> None:
    data = _sample_bytes(5 * CHUNK_SIZE + 1)
    hashed = hash_bytes(data)
    part = store.assemble("round-1", len(data))
    assert _call_raises_error(ValueError, lambda: store.assemble("round-1", 1))
    assert (part.size, part.chunks) == (len(data), 6)
    for index in (3, 4, 5):
        leaf = part.write_chunks(index, _chunk_at(data, index))
        assert leaf == leaf_at(hashed.leaf_list, index)
    assert _call_raises_error(ValueError, lambda: part.write_chunks(0, b"short"))
    assert _call_raises_error(ValueError, lambda: part.write_chunks(6, b""))
    assert _call_raises_error(ContentUnavailable, lambda: part.seal_slice(2, 6))
    name = part.seal_slice(3, 6)
    assert name == slice_digest(hashed.leaf_list[3 * HASH_SIZE :])
    assert store.held(name) == b"\x07"
    assert store.read_chunk(name, 1) == _chunk_at(data, 4)
    assert store.leaf_list(name) == part.leaf_list(3, 6)
    assert part.leaf_list(2, 6) is None

    other_leaves = hashed.leaf_list[: 3 * HASH_SIZE]
    other = slice_digest(other_leaves)
    assert _call_raises_error(ContentCorrupt, lambda: part.target(0, other_leaves, name))
    target = part.target(0, other_leaves, other)
    assert store.held(other) == b"\x00"
    for index in target.missing():
        target.write_chunks(index, _chunk_at(data, index))
    assert _call_raises_error(ContentCorrupt, lambda: part.finish(other))
    assert store.assemblies() == {"round-1"}
    part.finish(hashed.digest)
    assert store.read(hashed.digest) == data
    assert store.assemblies() == set()
    assert store.used() == len(data), "Finishing an assembled file must not store a second copy of it"
    assert store.read_chunk(other, 2) == _chunk_at(data, 2), (
        "The slices of an assembled file must remain readable after finish()"
    )
    reopened = store.assemble("round-1", len(data))
    assert reopened.missing() == [], "Reopening a finished file with assemble() must report no missing chunks"
    assert reopened.read_chunk(1) == part.read_chunk(1) == _chunk_at(data, 1)
    third = reopened.seal_slice(1, 4)
    assert store.read_chunk(third, 2) == _chunk_at(data, 3)


def _check_finishing_unflushed_file(store: ContentStore) -> None:
    data = _sample_bytes(CHUNK_SIZE + 3)
    hashed = hash_bytes(data)
    part = store.assemble("unflushed", len(data))
    if not isinstance(part, PartFinishesUnflushed):
        return
    part.write_chunks(0, _chunk_at(data, 0))
    assert _call_raises_error(ContentUnavailable, lambda: part.finish_unflushed(hashed.digest))
    part.write_chunks(1, _chunk_at(data, 1))
    assert _call_raises_error(ContentCorrupt, lambda: part.finish_unflushed(bytes(32)))
    if isinstance(part, PartFlushesChunks):
        part.flush_chunks(range(1, 2))
    part.finish_unflushed(hashed.digest)
    if isinstance(part, PartFlushesChunks):
        part.flush_chunks(range(2))
    assert store.read(hashed.digest) == data
    part.finish_unflushed(hashed.digest)
    part.flush()
    part.flush()
    assert store.read(hashed.digest) == data
    assert store.used() == len(data)


def _check_identical_file_slices(store: ContentStore) -> None:
    zeros = bytes(CHUNK_SIZE)
    data = b"1" * CHUNK_SIZE + 2 * zeros + b"4" * CHUNK_SIZE
    part = store.assemble("equal", len(data))
    part.write_chunks(1, zeros)
    name = part.seal_slice(1, 2)
    target = part.target(2, hash_bytes(zeros).leaf_list, name)
    store.put(b"something else")
    assert store.held(name) == b"\x01", (
        "A stored slice must remain available while another slice with the same content is being downloaded"
    )
    assert store.read_chunk(name, 0) == zeros
    assert target.missing() == [0]
    target.write_chunks(0, zeros)
    assert target.missing() == []
    part.write_chunks(0, _chunk_at(data, 0))
    part.write_chunks(3, _chunk_at(data, 3))
    part.finish(hash_bytes(data).digest)
    assert store.read(hash_bytes(data).digest) == data


def _check_stored_chunks_are_reused(store: ContentStore) -> None:
    data = _sample_bytes(3 * CHUNK_SIZE)
    hashed = hash_bytes(data)
    assembly = store.assemble("a", len(data))
    assembly.write_chunks(1, _chunk_at(data, 1))
    assembly.write_chunks(2, bytes(CHUNK_SIZE))
    assert store.begin(hashed.digest, hashed.size, hashed.leaf_list).missing() == [0, 2]


def _check_garbage_collection(store: ContentStore) -> None:
    kept, dropped = store.put(b"kept"), store.put(b"dropped")
    data = _sample_bytes(2 * CHUNK_SIZE)
    hashed = hash_bytes(data)
    part = store.begin(hashed.digest, hashed.size, hashed.leaf_list)
    part.write_chunks(0, _chunk_at(data, 0))
    assembly, old = store.assemble("kept", len(data)), store.assemble("old", len(data))
    assembly.write_chunks(1, _chunk_at(data, 1))
    assert store.collect([kept.digest], ["kept"]) == len(b"dropped") + CHUNK_SIZE
    assert store.has(kept.digest)
    assert not store.has(dropped.digest)
    assert store.held(hashed.digest) is None
    assert store.assemblies() == {"kept"}
    assert _call_raises_error(ContentUnavailable, lambda: part.write_chunks(1, _chunk_at(data, 1)))
    assert _call_raises_error(ContentUnavailable, lambda: old.write_chunks(1, _chunk_at(data, 1)))
    assert assembly.read_chunk(1) == _chunk_at(data, 1)
    assembly.discard()
    assembly.discard()
    assert store.assemblies() == set()
    assert store.used() == len(b"kept")
    assert store.put(b"dropped") == dropped
    assert store.read(dropped.digest) == b"dropped"
