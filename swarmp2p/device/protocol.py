"""The messages between a light device and a member (docs/reference/protocol/light-devices.md)."""

import json
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Self, TypeVar

from swarmp2p.core.untrusted_json import parse_untrusted_json

VERSION = 1
ROUTE_PREFIX = "/device/"
PASS_ROUTE = "pass"
MODEL_ROUTE = "model"
START_ROUTE = "start"
NAMES_ROUTE = "names"
UPLOAD_ROUTE = "upload"

DOWNLOAD_PIECE_BYTES = 4 * 1024 * 1024
UPLOAD_PIECE_BYTES = 384 * 1024
MAX_HEAD_BYTES = 64 * 1024
MIN_ROWS = 10
"""The fewest rows from which a device uploads a difference. Fewer could be reconstructed from it."""
DEFAULT_RETURN_SECONDS = 60
"""The time between a device's check-ins in a small swarm without a pace."""
NAME_KEYS = ("swarmp2p.classes", "swarmp2p.labels", "swarmp2p.columns", "swarmp2p.vocabulary")
"""The keys of a model's metadata that give its inputs and outputs an order."""
MAX_NAMES_LENGTH = 60_000
"""The most characters of each in a request, where escapes can double their number."""

ValueT = TypeVar("ValueT")


@dataclass(frozen=True, slots=True)
class Message:
    """A request or an answer: a JSON object on one line, followed by any bytes."""

    head: dict[str, Any] = field(default_factory=dict)
    payload: bytes = b""

    def encode(self) -> bytes:
        return json.dumps(self.head).encode() + b"\n" + self.payload

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Parse an untrusted message, or raise `ValueError`."""
        line, _, payload = data.partition(b"\n")
        if len(line) > MAX_HEAD_BYTES or not isinstance(head := parse_untrusted_json(line), dict):
            raise ValueError("it does not start with a short JSON object")
        return cls(head, payload)

    def get(self, name: str, kind: type[ValueT]) -> ValueT:
        """Return a field of the head, or raise `ValueError` unless it has exactly this type. Integers must be counts."""
        value = self.head.get(name)
        if type(value) is not kind or (isinstance(value, int) and not 0 <= value < 2**63):
            raise ValueError(f"its field {name} is missing or invalid")
        return value


class DeviceRefusal(Exception):
    """A member's refusal of a request. The status tells the device what to do, and the texts are for its operator."""

    def __init__(self, status: HTTPStatus, problem: str, hint: str = "") -> None:
        super().__init__(problem)
        self.status = status
        self.problem = problem
        self.hint = hint


def parse_names(payload: bytes) -> dict[str, str]:
    """Return the `NAME_KEYS` of an untrusted JSON object with their texts, or raise `ValueError`."""
    if not isinstance(parsed := parse_untrusted_json(payload), dict):
        raise ValueError("the names are not a JSON object")
    names = {key: parsed[key] for key in NAME_KEYS if key in parsed}
    if not all(isinstance(text, str) and text.isascii() and len(text) <= MAX_NAMES_LENGTH for text in names.values()):
        raise ValueError("a list of names is not a short ASCII text")
    return names
