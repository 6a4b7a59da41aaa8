"""A low-level private inference client, with which tests send custom requests to a server."""

from typing import Any

from swarmp2p.apps.private_inference.channel import AuthenticatedChannel, AuthenticatedChannelFactory
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import NoAnswer
from tests.apps.private_inference.party import ASKER, KEYS, Party

NAMES = [key.address.hex() for key in KEYS]


async def connect(party: Party, at: int, key: Key = ASKER) -> AuthenticatedChannel:
    host, port = party.members[KEYS[at].address].split(":")
    return await AuthenticatedChannelFactory(key).connect(KEYS[at].address, host, int(port))


async def announce(party: Party, at: int, /, **said: Any) -> AuthenticatedChannel:
    channel = await connect(party, at)
    try:
        await channel.send({"ask": True})
        await channel.receive()
        await channel.send({"party": NAMES[:3], "records": 1, "steps": 1, "nonce": "1"} | said)
        await channel.receive()
    except NoAnswer:
        await channel.aclose()
        raise
    return channel
