"""Compression of chunks in transit. Each chunk or delta is one Zstandard frame in an HTTP chunked body.

Compression removes the zeros that pad an update. It also saves a sixth of 4-bit quantized data, and a fourteenth of
8-bit or float32 data.
"""

import re
import sys

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange.io import BadMessage

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

ZSTD_ENCODING = "zstd"
ZSTD_ZEROS_ONLY_ENCODING = f"{ZSTD_ENCODING};q=0.5"
"""The `Accept-Encoding` value that asks only for zeros to be compressed, which takes a fraction of the time."""
CHUNK_LENGTH_PREFIX_BYTES, CHUNK_TRAILING_CRLF_BYTES = 8, 2
"""The sizes of the framing around a compressed chunk: six hex digits of length and CRLF before, and CRLF after."""
CHUNKED_BODY_TERMINATOR = b"000000\r\n\r\n"
"""The bytes that end a chunked body."""
_CHUNK_LENGTH_PREFIX_PATTERN = re.compile(rb"[0-9a-f]{6}\r\n")
_MAX_ZSTD_FRAME_BYTES = CHUNK_SIZE + 4096
"""The maximum size of a Zstandard frame. Incompressible data grows slightly."""


def compress_chunk(data: bytes | memoryview, accept_encoding: str = ZSTD_ENCODING) -> bytes:
    """Compress a chunk or delta, and frame it as one piece of a chunked HTTP body."""
    frame = zstd.compress(data, level=-20 if accept_encoding == ZSTD_ZEROS_ONLY_ENCODING else 1)
    return b"%06x\r\n%b\r\n" % (len(frame), frame)


def parse_length_prefix(prefix: bytes | bytearray) -> int:
    """Parse the size line of a piece of a chunked HTTP body, and return the number of bytes that follow.

    Raise `BadMessage` if the line is invalid.
    """
    if not _CHUNK_LENGTH_PREFIX_PATTERN.fullmatch(prefix) or not 0 < int(prefix, 16) <= _MAX_ZSTD_FRAME_BYTES:
        raise BadMessage(f"a compressed chunk has the invalid length prefix {bytes(prefix)!r}")
    return int(prefix, 16) + CHUNK_TRAILING_CRLF_BYTES


def decompress_chunk(piece: memoryview) -> bytes:
    """Decompress one piece of a chunked body, given without its length prefix.

    Raises:
        BadMessage: The piece is not a complete Zstandard frame, or expands to more than a chunk.
    """
    decompressor = zstd.ZstdDecompressor(options={zstd.DecompressionParameter.window_log_max: 20})
    try:
        data: bytes = decompressor.decompress(piece[:-CHUNK_TRAILING_CRLF_BYTES], CHUNK_SIZE + 1)
    except zstd.ZstdError as error:
        raise BadMessage(f"could not decompress a chunk with {ZSTD_ENCODING}: {error}") from error
    if not decompressor.eof or len(data) > CHUNK_SIZE:
        raise BadMessage("a compressed chunk is truncated or expands beyond the chunk size")
    return data
