"""Requests of the documents' protocol, written from its specification."""

import hashlib
import json
from contextlib import suppress
from typing import Any

import trio

from swarmp2p.dataplane.network.interface import Host
from swarmp2p.dataplane.network.streams import send_request_and_read_response


async def request(host: Host, member: bytes, name: str, header: object, body: bytes = b"") -> Any:
    """Return the answer to an offer or a push, or None if the member gives none."""
    data = json.dumps(header).encode() + b"\n" + body
    answer = await send_request_and_read_response(host, member, f"/swarmp2p/1/documents/{name}", data, 1 << 20)
    return json.loads(answer) if answer else None


async def push(host: Host, member: bytes, name: str, document: bytes) -> Any:
    """Push a document, and return the answer. The member refuses while the sender's own peer is delivering some."""
    header = {"sizes": {hashlib.sha256(document).hexdigest(): len(document)}}
    while True:
        with suppress(trio.BrokenResourceError):
            return await request(host, member, name, header, document)
        await trio.sleep(0.001)
