"""Opens a text file, compressed or not, and converts its content to UTF-8."""

import codecs
import io
import lzma
import tarfile
import zipfile
import zlib
from collections.abc import Generator
from pathlib import Path

from pandas.io.common import get_handle

from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError

READ_CHUNK_CHARACTERS = 1 << 18
ENCODING_HINT = (
    'Save the table as UTF-8, which Excel calls "CSV UTF-8". Or set its encoding in the file own.toml next to the table: '
    'encoding = "cp1252" for Windows in Western Europe and the Americas, "cp1250" (Central European), "cp1251" '
    '(Cyrillic), "cp932" (Japanese), "mac_roman" for Excel\'s "CSV (Macintosh)" or "utf-16" for its "Unicode Text".'
)
_DAMAGED_FILE_ERRORS = (
    OSError,
    EOFError,
    ValueError,
    ImportError,
    RuntimeError,  # zipfile raises it for an encrypted archive.
    zlib.error,
    lzma.LZMAError,
    zipfile.BadZipFile,
    tarfile.TarError,
)


def utf8_chunks(path: Path, encoding: str) -> Generator[bytes]:
    """Yield the file's content as UTF-8 with line feeds only. An empty `encoding` means UTF-8.

    Raises:
        ConfigError: The file is damaged, or is not in that encoding.
    """
    problem = "cannot be read as a text file"
    may_be_outdated = not codecs.lookup(encoding or "utf-8").name.startswith("utf")
    try:
        with get_handle(path, "rb", compression="infer", is_text=False) as opened:
            file = io.TextIOWrapper(opened.handle, encoding or "utf-8")
            text = file.read(READ_CHUNK_CHARACTERS)
            problem = "is damaged or incomplete"
            while text:
                if may_be_outdated and not text.isascii():
                    _require_encoding_is_needed(path, text, encoding)
                    may_be_outdated = False
                following = file.read(READ_CHUNK_CHARACTERS)
                data = text.replace("\ufeff", "").encode()
                yield data if following else data.removesuffix(b"\x1a")
                text = following
    except UnicodeError:
        if not encoding:
            raise ConfigError(f"{path} is not in the text encoding UTF-8.", ENCODING_HINT) from None
        raise ConfigError(
            f"{path} is not in the text encoding {encoding}, which own.toml sets.", _explain_own_encoding(path)
        ) from None
    except _DAMAGED_FILE_ERRORS as error:
        raise ConfigError(
            f"The table file {path} {problem}: {error}.",
            "Copy the file again from its source, or save the table as .csv or .xlsx.",
        ) from None


def _require_encoding_is_needed(path: Path, text: str, encoding: str) -> None:
    """Refuse a table that has been saved again as UTF-8, because a code page would garble it without an error."""
    try:
        as_utf8 = codecs.getincrementaldecoder("utf-8")().decode(text.encode(encoding))
    except UnicodeError:
        return
    if not as_utf8.isascii():
        raise ConfigError(
            f"{path} is in the text encoding UTF-8, but own.toml sets {encoding}.", _explain_own_encoding(path)
        )


def _explain_own_encoding(path: Path) -> str:
    return f'For a table in UTF-8, set encodings.{toml_string(path.name)} = "utf-8" there, or remove the setting.'
