"""Model files that devices download in pieces. They have no name in the home, so they end with the process."""

import hashlib
import mmap
from collections.abc import Hashable
from dataclasses import dataclass
from typing import IO, Any, Self

from swarmp2p.common.caches import evict_oldest
from swarmp2p.device.protocol import DOWNLOAD_PIECE_BYTES, Message

MAX_DOWNLOADS = 4
"""The number of models that stay available, so that a slow device can finish one that is no longer the newest."""


@dataclass(frozen=True, slots=True)
class Download:
    """A file with its SHA-256 hash in hexadecimal, and the fields that describe it to a device."""

    id: str
    data: mmap.mmap
    description: dict[str, Any]

    @classmethod
    def of(cls, file: IO[bytes], description: dict[str, Any]) -> Self:
        """Keep the content of a file, which may then be closed and deleted. This blocks."""
        file.flush()
        data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return cls(hashlib.sha256(data).hexdigest(), data, description)

    def read_piece(self, request: Message) -> Message:
        """Return the bytes that follow those which the device has of this file."""
        held = request.get("at", int)
        at = held if request.get("id", str) == self.id and held <= len(self.data) else 0
        head = {**self.description, "id": self.id, "size": len(self.data), "at": at}
        return Message(head, self.data[at : at + DOWNLOAD_PIECE_BYTES])


class Downloads:
    """The most recent downloads, each under the name of the model that was asked for and that model's version."""

    def __init__(self) -> None:
        self._recent: dict[tuple[str, Hashable], Download] = {}

    def get(self, name: str, version: Hashable) -> Download | None:
        return self._recent.get((name, version))

    def add(self, name: str, version: Hashable, download: Download) -> None:
        self._recent[name, version] = download
        evict_oldest(self._recent, MAX_DOWNLOADS)

    def find_unfinished(self, name: str, request: Message) -> Download | None:
        """Return the file of which a device has only the first part, if it is still available."""
        id_, held = request.get("id", str), request.get("at", int)
        versions = (download for (each, _), download in [*self._recent.items()] if each == name)
        return next((download for download in versions if download.id == id_ and held < len(download.data)), None)
