"""The protocol specification stands on its own, and its names and numbers are those of the code."""

import json
import re
from pathlib import Path

import pytest

from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from swarmp2p.core import eip712, types
from swarmp2p.core.tensor_schema import ITEM_SIZE_BY_DTYPE
from swarmp2p.dataplane.content import unixfs
from swarmp2p.dataplane.content.exchange import messages as content_messages
from swarmp2p.dataplane.network import messages
from swarmp2p.dataplane.network.interface import MAX_MESSAGE, PREFIX
from swarmp2p.dataplane.relay import rpc_proxy

ROOT = Path(__file__).parents[1]
PATHS = [ROOT / "docs/reference/protocol.md", *sorted((ROOT / "docs/reference/protocol").glob("*.md"))]
PAGES = {path.stem: " ".join(path.read_text(encoding="utf-8").split()) for path in PATHS}


@pytest.mark.parametrize("name", PAGES)
def test_no_page_refers_to_python_source(name):
    assert re.findall(r"\S+\.pyi?\b|swarmp2p/[a-z_]+/|swarmp2p\.\w+\.\w+|\btests/", PAGES[name]) == []


def test_the_contract_interface_is_the_contracts_abi():
    abi = json.loads((ROOT / "swarmp2p/control/chain/abi/3/Swarm.json").read_text())["abi"]
    expected = set()

    def format_parameters(parameters):
        texts = []
        for parameter in parameters:
            kind = parameter["type"]
            if "components" in parameter:
                kind = parameter["internalType"].rpartition(".")[2]
                expected.add(f"struct {kind.removesuffix('[]')}{format_parameters(parameter['components'])}")
            texts.append(" ".join(filter(None, (kind, "indexed" * parameter.get("indexed", False), parameter["name"]))))
        return f"({', '.join(texts)})"

    for entry in abi:
        if entry["type"] in ("function", "event"):
            returns = f" returns {format_parameters(entry['outputs'])}" if entry.get("outputs") else ""
            expected.add(f"{entry['type']} {entry['name']}{format_parameters(entry['inputs'])}{returns}")
    pattern = r"(?:struct|function|event) \w+\([^)]*\)(?: returns \([^)]*\))?"
    assert set(re.findall(pattern, PAGES["contract-interface"])) == expected


@pytest.mark.parametrize("enum", [types.Phase, types.Status, types.StopReason, types.VoteKind])
def test_enumerations_are_listed_in_order(enum):
    names = {member.value: member.name for member in enum}
    assert (
        f"| {', '.join(names.get(value, 'NONE') for value in range(max(names) + 1))} |" in PAGES["contract-interface"]
    )


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("contract-interface", eip712.DOMAIN_TYPE_STRING.decode()),
        ("files", f"*chunks* of {types.CHUNK_SIZE:,} bytes"),
        ("files", f"every {unixfs.MAX_CHILDREN_PER_DAG_NODE} blocks"),
        ("files", " ".join(ITEM_SIZE_BY_DTYPE)),
        ("network", f"at most {content_messages.MAX_REQUEST_CHUNKS} chunks"),
        ("network", f"may have {content_messages.MAX_HTTP_HEAD_BYTES:,} bytes"),
        ("network", f"`{content_messages.CHUNK_COUNT_HTTP_HEADER}`"),
        ("network", f"`{content_messages.DELTA_BASE_HEADER}: "),
        ("network", f"`{rpc_proxy.MEMBER_INVITATION_HTTP_HEADER}`"),
        ("network", " ".join(sorted(rpc_proxy.ALLOWED_METHODS))),
        ("network", rpc_proxy.MEMBERS_ONLY_ERROR_TEXT),
        ("network", f"at most {MAX_MESSAGE:,} bytes"),
        ("network", f"exceeds {messages.MAX_CHUNK_HASH_LIST_BYTES:,} bytes"),
        ("network", f"1 to {messages.MAX_TRANSFER_RECEIPTS_PER_MESSAGE} receipts"),
        ("network", f"up to {messages.MAX_MESSAGES_PER_SYNC_RESPONSE:,} claims"),
    ],
)
def test_constants_are_those_of_the_code(name, text):
    assert text in PAGES[name]


def test_every_stream_protocol_and_topic_is_specified():
    source = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "swarmp2p").rglob("*.py"))
    protocols = [PREFIX + name for name in re.findall(r'f"\{PREFIX\}(/[a-z/]+)["{]', source)]
    protocols = [f"{name}NAME" if name.endswith("/") else name for name in protocols if name != f"{PREFIX}/"]
    topics = re.findall(r'_TOPIC = "([a-z]+)"$', source, re.MULTILINE)
    assert len(protocols) >= 7
    assert len(topics) >= 4
    assert [name for name in protocols + topics if f"`{name}`" not in PAGES["network"]] == []


def test_messages_have_the_specified_fields():
    shown = {
        name: fields.split(", ") for name, fields in re.findall(r'`\["(\w+)", ([^`]*?), signature', PAGES["network"])
    }
    for kind, (name, _) in messages._MESSAGE_SCHEMAS.items():
        fields = shown["receipts"] if name == "receipt" else shown[name]
        signed_type = re.search(rf"`{kind.__name__}\(.*?\)`", PAGES["protocol"])[0]
        assert [field.lstrip("[") for field in fields] == re.findall(r" (\w+)[,)]", signed_type)


def test_every_signed_setting_of_the_manifest_is_specified():
    for keys in MANIFEST_SCHEMA.values():
        for name, key in keys.items():
            assert not key.signed or f"`{name if key.signed is True else key.signed}`" in PAGES["joining"]
