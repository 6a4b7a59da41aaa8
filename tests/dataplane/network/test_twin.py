import logging
import socket

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network.host import find_host_using_same_key


async def test_duplicate_key_probe_prints_nothing_if_the_port_is_closed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each node probes its own previous address, where usually nothing listens."""
    logger = logging.getLogger("libp2p")
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "level", logging.WARNING)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}"
        assert await find_host_using_same_key(Key.generate().public, [address]) is None
    assert capsys.readouterr().err == ""
