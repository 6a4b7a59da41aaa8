"""A checksum in the header of a safetensors file, for tensors that have no CID. It goes wherever the file is copied."""

import json
import shutil
import zlib
from pathlib import Path

from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.errors import MalformedModel
from swarmp2p.core.tensor_schema import ModelFileSchema, schema_with_given_tensor_order
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.tensors import read_schema

CHECKSUM_METADATA_KEY = "swarmp2p.crc32"


def add_checksum(path: Path) -> None:
    """Replace a file by one that has a checksum, and flush it to disk. A file of another format stays as it is."""
    try:
        schema = read_schema(path)
    except MalformedModel:
        return
    metadata = {**schema.metadata, CHECKSUM_METADATA_KEY: _compute_checksum(path, schema)}
    checked = schema_with_given_tensor_order(_list_tensors(schema), metadata)
    with path.open("rb") as source, open_atomic_write(path, temporary=path.with_suffix(".checked.tmp")) as file:
        file.write(checked.head)
        source.seek(len(schema.head))
        shutil.copyfileobj(source, file)


def find_tensor_damage(path: Path) -> str:
    """Describe the damage to a file, or return "". Without a checksum, only its header and its size are checked."""
    while True:
        before = _identify(path)
        damage = _check(path)
        if not damage or _identify(path) == before:  # A running peer may have replaced the file during the check.
            return damage


def _identify(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_ino, status.st_mtime_ns


def _check(path: Path) -> str:
    try:
        schema = read_schema(path)
    except MalformedModel:
        return "it is not a complete safetensors file"
    stored = schema.metadata.get(CHECKSUM_METADATA_KEY)
    return "" if stored is None or stored == _compute_checksum(path, schema) else "it does not match its checksum"


def _list_tensors(schema: ModelFileSchema) -> list[tuple[str, str, tuple[int, ...]]]:
    return [(tensor.name, tensor.dtype, tensor.shape) for tensor in schema.tensors]


def _compute_checksum(path: Path, schema: ModelFileSchema) -> str:
    checksum = zlib.crc32(json.dumps(_list_tensors(schema)).encode())
    with path.open("rb") as file:
        file.seek(len(schema.head))
        while chunk := file.read(CHUNK_SIZE):
            checksum = zlib.crc32(chunk, checksum)
    return f"{checksum:08x}"
