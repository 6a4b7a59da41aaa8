from types import SimpleNamespace

import pytest

from swarmp2p.cli.run import report_peer_started
from swarmp2p.cli.run_output import PlainTextRunOutput

ADDRESS = "/ip4/192.0.2.7/tcp/4001/p2p/16Uiu2HAm4sH7Pwc9ZPZM5qeTT9FY2WrV5XbYkvStWuiGyJb59Yrn"


@pytest.mark.parametrize("visitors", [None, 0, 8])
def test_peering_command_is_printed_only_if_visitors_are_allowed(
    visitors: int | None, capsys: pytest.CaptureFixture[str]
) -> None:
    peer = SimpleNamespace(address="0x01", head="bafk", multiaddrs=[ADDRESS])
    report_peer_started(PlainTextRunOutput().emit, peer, visitors)  # type: ignore[arg-type]
    said = capsys.readouterr().out.splitlines()
    assert said[0].startswith("started address 0x01 head bafk")
    assert said[1:] == ([f"visitors run ipfs swarm peering add {ADDRESS}"] if visitors else [])
