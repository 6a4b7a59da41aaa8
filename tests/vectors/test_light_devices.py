"""swarmp2p signs the passes, and encodes the addresses and differences, of light_devices.json."""

from typing import Any

import pytest
from safetensors.numpy import load

from swarmp2p.common.identity import Key
from swarmp2p.device.connection import Server
from swarmp2p.device.differences import decode_difference, encode_difference, flatten
from swarmp2p.device.protocol import DeviceRefusal, Message
from swarmp2p.ml.merge import quantization
from swarmp2p.peer.devices.passes import read_signed_pass, sign_pass
from tests.vectors import each_case, read_vectors

VECTORS = read_vectors("light_devices")
FOUNDER, DEVICE = (Key(bytes.fromhex(VECTORS[name]["secret"])) for name in ("founder", "device"))


@each_case(VECTORS["passes"])
def test_passes_are_read_and_signed(case: dict[str, Any]) -> None:
    assert sign_pass(read_signed_pass(Message(case["pass"]), FOUNDER.address, DEVICE.address), FOUNDER) == case["pass"]


@pytest.mark.parametrize("name", VECTORS["refused_passes"])
def test_false_passes_are_refused(name: str) -> None:
    with pytest.raises(DeviceRefusal):
        read_signed_pass(Message(VECTORS["refused_passes"][name]), FOUNDER.address, DEVICE.address)


def test_servers_are_read_and_written() -> None:
    for case in VECTORS["servers"]:
        server = Server.from_text(case["text"])
        assert (server.key, [*map(list, server.endpoints)]) == (FOUNDER.public, case["endpoints"])
        assert server.to_text() == case["text"]


@each_case(VECTORS["differences"])
@pytest.mark.parametrize("has_c_extension", [True, False])
def test_differences_are_encoded_and_decoded(
    case: dict[str, Any], has_c_extension: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_c_extension:
        monkeypatch.setattr(quantization, "_steps", None)
    trained, start = (flatten(load(bytes.fromhex(case[name]))) for name in ("trained", "start"))
    assert encode_difference(trained, start).hex() == case["difference"]
    assert decode_difference(bytes.fromhex(case["difference"]), start.size).tobytes().hex() == case["decoded"]
