"""The reader of tickets and relay strings, as people paste them from messages, terminals and files.

Both are a label, a dash, and base32 text that ends in a checksum. Email programs wrap and quote that text, so the reader
drops every character that cannot belong to it. The places of those characters are the candidates for a token's start and
end, and the checksum decides among them.
"""

import base64
import re
from collections.abc import Callable
from itertools import accumulate
from typing import NamedTuple
from unicodedata import category, normalize

CHECKSUM_BYTES = 4
MAX_LABEL_LENGTH = 24
_COMMENT = re.compile(r"(?m)(^[ \t>]*#|[ \t]#(?!\d))(?!\s*swarmp2p\s+accept\s).*")
"""A comment up to the end of its line, but neither the prompt of a root shell nor a number such as "#2"."""
_ENCODED_PART = re.compile(r"-([a-z2-7]{26,8192})")
_BASE32_REMAINDERS = (0, 2, 4, 5, 7)


class Token(NamedTuple):
    """A token whose checksum matches. `body` does not include the checksum."""

    label: str
    body: bytes


class PastedTokens(NamedTuple):
    """The distinct tokens of a text in their order, and the last word of each label whose token has no valid checksum."""

    intact: list[Token]
    damaged_labels: list[str]


def format_token(label: str, body: bytes, checksum: Callable[[str, bytes], bytes]) -> str:
    """Return the text that `find_tokens` reads."""
    return f"{label}-{base64.b32encode(body + checksum(label, body)).decode().rstrip('=').lower()}"


def find_tokens(text: str, checksum: Callable[[str, bytes], bytes]) -> PastedTokens:
    """Find all tokens outside comments. `checksum` takes a label and a body."""
    text = _COMMENT.sub("", _normalize(text))
    words = re.findall("[a-z0-9]+|-", text)
    joined = "".join(words)
    word_lengths = dict(zip(accumulate(map(len, words), initial=0), [*map(len, words), 0], strict=True))
    found = PastedTokens([], [])
    for match in _ENCODED_PART.finditer(joined):
        dash = match.start()
        labels = [joined[start:dash] for start in range(dash - MAX_LABEL_LENGTH, dash) if start in word_lengths]
        lengths = [length for length in range(len(match[1]) + 1) if dash + 1 + length in word_lengths]
        token = _match_checksum(labels, match[1], lengths, checksum)
        if token is not None and token not in found.intact:
            found.intact.append(token)
        elif token is None and word_lengths[dash + 1] > MAX_LABEL_LENGTH:  # Otherwise, it is prose with a hyphen.
            found.damaged_labels.extend(labels[-1:])
    return found


def _normalize(text: str) -> str:
    """Return `text` in lowercase, with plain dashes and line ends, and without invisible characters."""
    visible = (character for character in normalize("NFKC", text) if category(character) != "Cf")
    dashed = ("-" if category(character) == "Pd" or character == "\u2212" else character for character in visible)
    return "\n".join("".join(dashed).lower().splitlines())


def _match_checksum(
    labels: list[str], encoded: str, lengths: list[int], checksum: Callable[[str, bytes], bytes]
) -> Token | None:
    decoded = base64.b32decode(encoded.upper() + "A" * (-len(encoded) % 8))
    for length in lengths:
        data = decoded[: length * 5 // 8]
        body = data[:-CHECKSUM_BYTES]
        for label in labels:
            if length % 8 in _BASE32_REMAINDERS and data[-CHECKSUM_BYTES:] == checksum(label, body):
                return Token(label, body)
    return None
