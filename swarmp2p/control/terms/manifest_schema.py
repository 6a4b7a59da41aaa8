"""The schema of `swarm.toml`: the table `MANIFEST_SCHEMA`, which has one entry per key.

`manifest_file` uses it to read and write the file, and `Manifest.canonical` to select the values that founders sign.
"""

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from typing import Any, TypeAlias

from swarmp2p.common.identity import public_key_from_multiaddr
from swarmp2p.common.rule_spelling import normalize_rule_spelling
from swarmp2p.control.terms.metric_direction import DEFAULT_METRIC_NAME
from swarmp2p.core.config import (
    LATEST_CONTRACT_VERSION,
    MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS,
    UNLIMITED_ROUNDS,
    PeerSettings,
)

SECONDS_PER_DAY = 86_400
METRIC_FIXED_POINT_SCALE = 1_000_000
"""The fixed-point scale of metrics, which have 6 decimals on the chain and in the manifest's digest."""


@dataclass(frozen=True, slots=True)
class ManifestValueFormat:
    """The conversions of one kind of value between the TOML file, the manifest, and the JSON that founders sign."""

    read: Callable[[Any], Any]
    """The function that parses a TOML value. It raises `ValueError` with a requirement such as "must be ..."."""
    write: Callable[[Any], Any] = lambda value: value
    """The function that converts a value back to TOML."""
    sign: Callable[[Any], Any] | None = None
    """The function that converts a value to the signed JSON. With None, `write` is used."""


REQUIRED_KEY_SENTINEL = object()


@dataclass(frozen=True, slots=True)
class TomlKeySpec:
    """The specification of one key of `swarm.toml`."""

    form: ManifestValueFormat
    field: str
    """The path of the manifest field that the key sets, such as "k_max" or "metric.target"."""
    default: Any = REQUIRED_KEY_SENTINEL
    """The field's value if the key is absent, or a function of the manifest that computes it. `REQUIRED_KEY_SENTINEL`
    means no default.
    """
    comment: str | Callable[[Any], str] = ""
    """The comment that is written above the key, or a function of the manifest that returns it."""
    signed: bool | str = False
    """Whether founders sign the value, or the different name under which they sign it. A value of None is never signed."""
    since: int = 2
    """The first version of the signed form that includes the key. A new key needs a new version unless its default is
    None.
    """
    omit_default: bool | Callable[[Any], bool] = False
    """Whether the key is omitted when it has its default, or a function of the manifest that decides on omission."""
    example: str = ""
    """The example that is shown in a comment when the key is omitted. "{}" stands for its value."""
    founded: bool = False
    """Whether `found` sets the key. It is written only if it differs from the default, and a draft must not have it."""
    secret: bool = False
    """Whether error messages must not show the value."""
    unknown_key_hint: str = ""
    """A hint that is shown when the key's section contains an unknown key."""

    def value_in(self, manifest: Any) -> Any:
        """Return this key's value in `manifest`."""
        return attrgetter(self.field)(manifest)

    def is_omitted(self, manifest: Any) -> bool:
        """Return whether this key is omitted from the file of `manifest`."""
        if callable(self.omit_default):
            return self.omit_default(manifest)
        return (self.omit_default or self.founded) and bool(self.value_in(manifest) == self.default)


# Value formats


def make_text_value_format(max_length: int) -> ManifestValueFormat:
    """Return the parser and serializer for a non-blank string of at most `max_length` characters."""

    def read(value: Any) -> str:
        if not isinstance(value, str) or not value.strip() or len(value) > max_length:
            raise ValueError(f"must be a string of 1 to {max_length} characters")
        return value

    return ManifestValueFormat(read)


def make_integer_value_format(minimum: int, maximum: int) -> ManifestValueFormat:
    """Return the parser and serializer for an integer setting within inclusive bounds."""

    def read(value: Any) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= maximum:
            raise ValueError(f"must be an integer from {minimum} to {maximum}")
        return value

    return ManifestValueFormat(read)


def _read_member_count(value: Any) -> int:
    try:
        return int(make_integer_value_format(1, 256).read(value))
    except ValueError as error:
        if isinstance(value, int) and value > 256:
            raise ValueError(
                f"{error}, and a larger fleet needs light devices (docs/guides/operations/fleet.md)"
            ) from None
        raise


_MEMBER_COUNT_FORMAT = ManifestValueFormat(_read_member_count)


def make_float_value_format(minimum: float, maximum: float, scale: int | None = None) -> ManifestValueFormat:
    """Return the parser and serializer for a finite number within inclusive bounds.

    In the JSON that the swarm's founders sign, the number appears as text or, if `scale` is given, as the integer
    nearest to `value * scale`.
    """

    def read(value: Any) -> float:
        if isinstance(value, bool) or not isinstance(value, int | float) or not minimum <= value <= maximum:
            raise ValueError(f"must be a number from {minimum:g} to {maximum:g}")
        return float(value)

    return ManifestValueFormat(read, sign=lambda value: repr(float(value)) if scale is None else round(value * scale))


def make_choice_value_format(*choices: str) -> ManifestValueFormat:
    """Return the parser and serializer for a string setting that must be one of `choices`."""

    def read(value: Any) -> str:
        if value not in choices or not isinstance(value, str):
            raise ValueError(f"must be one of {', '.join(choices)}")
        return value

    return ManifestValueFormat(read)


def make_list_value_format(entry: ManifestValueFormat, max_items: int, *, min_items: int = 0) -> ManifestValueFormat:
    """Return the parser and serializer for a list setting without duplicates, parsed as a tuple."""

    def read(value: Any) -> tuple[Any, ...]:
        if not isinstance(value, list) or not min_items <= len(value) <= max_items:
            raise ValueError(f"must be a list of {min_items} to {max_items} entries")
        try:
            entries = tuple(entry.read(item) for item in value)
        except ValueError as error:
            raise ValueError(f"has an invalid entry, which {error}") from None
        if len(set(entries)) != len(entries):
            raise ValueError("contains a duplicate entry")
        return entries

    return ManifestValueFormat(read, lambda value: [entry.write(item) for item in value])


def make_hex_value_format(length: int, description: str) -> ManifestValueFormat:
    """Return the parser and serializer for `length` bytes written as 0x and hexadecimal digits.

    `description` names the value in errors.
    """

    def read(value: Any) -> bytes:
        if not isinstance(value, str) or not re.fullmatch(f"0x[0-9a-fA-F]{{{2 * length}}}", value):
            raise ValueError(f"must be {description} (0x followed by {2 * length} hexadecimal digits)")
        return bytes.fromhex(value[2:])

    return ManifestValueFormat(read, lambda value: f"0x{value.hex()}")


def _parse_bool(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError("must be true or false")
    return value


def _parse_rpc_endpoint(value: Any) -> str:
    if not isinstance(value, str) or not re.fullmatch(
        r"https?://\S+|/(ip[46]|dns[46]?)/[^/\s]+/tcp/\d+/p2p/\w{1,200}", value
    ):
        raise ValueError(
            "must be an http:// or https:// URL, or the multiaddr of a member or a relay, such as "
            "/dns4/relay.example/tcp/443/p2p/16Uiu2..."
        )
    if value.startswith("/") and public_key_from_multiaddr(value) is None:
        raise ValueError(
            "must end in the complete peer ID of a member or a relay (53 characters, starting with 16Uiu2)"
        )
    return value


def _parse_multiaddr(value: Any) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"(/[^/\s]+)+", value):
        raise ValueError("must be a multiaddr, such as /ip4/192.0.2.7/tcp/4001/p2p/16Uiu2...")
    return value


def format_cid(cid: Any) -> str:
    """Return `str(cid)` from a cache. multiformats takes milliseconds, and a peer reads its manifest many times."""
    return _encode_cid(cid, cid.base.name)


@lru_cache(maxsize=64)
def _encode_cid(cid: Any, base: str) -> str:
    return str(cid.encode(base))


def _parse_cid(value: Any) -> Any:
    return _decode_cid(value if isinstance(value, str) and len(value) <= 300 else "")  # Decoding is quadratic.


@lru_cache(maxsize=64)
def _decode_cid(text: str) -> Any:
    from multiformats import CID  # The import is slow, and commands that read no manifest also import this module.

    try:
        cid = CID.decode(text)
    except Exception:  # multiformats raises many kinds of errors.
        cid = None
    if cid is None or cid.version != 1 or cid.hashfun.name != "sha2-256" or cid.codec.name not in ("raw", "dag-pb"):
        raise ValueError("must be a version 1 CID with a sha2-256 hash and the raw or dag-pb codec")
    if len(cid.raw_digest) != 32:
        raise ValueError("must be a CID with a complete sha2-256 hash")
    return cid


def _parse_round_limit(value: Any) -> Any:
    try:
        return make_integer_value_format(1, UNLIMITED_ROUNDS).read(UNLIMITED_ROUNDS if value == "unlimited" else value)
    except ValueError as error:
        raise ValueError(f'{error}, or "unlimited"') from None


DEFAULT_TIMEOUTS = {"collect_timeout": 600, "grace": 60, "merge_timeout": 600, "abandon_after": 30 * SECONDS_PER_DAY}
"""The plain defaults in seconds, from which `control.terms.timeouts` derives those of a new swarm."""


def _derive_grace(manifest: Any) -> int:
    """With a pace, some members are usually off or without data, so most rounds wait for this long."""
    if manifest.every is None:
        return DEFAULT_TIMEOUTS["grace"]
    return int(max(5, min(60, manifest.every // 10), math.ceil(manifest.interval_seconds)))


def _parse_offline_grace(value: Any) -> Any:
    try:
        return _derive_offline_grace if value == "auto" else _SECONDS_FORMAT.read(value)
    except ValueError as error:
        raise ValueError(f'{error}, or "auto"') from None


def _derive_offline_grace(manifest: Any) -> int | None:
    """All delayed submissions must get into a block within this time, which an external chain may not manage."""
    round_trips = MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS["grace"] * getattr(manifest, "settings.round_trip")
    seconds: int = math.ceil(max(8, manifest.interval_seconds / 2, round_trips))
    return None if manifest.every or manifest.rpc or seconds >= manifest.grace else seconds


def _derive_collect_timeout(manifest: Any) -> int:
    if manifest.every is None:
        return DEFAULT_TIMEOUTS["collect_timeout"]
    return int(max(10, min(600, manifest.every // 5), math.ceil(3 * manifest.interval_seconds)))


def _derive_abandon_after(manifest: Any) -> int:
    """An unlimited swarm must outlast a season without data, unless it holds funds that only its end returns."""
    is_endless = manifest.max_rounds == UNLIMITED_ROUNDS and getattr(manifest, "rewards.token", None) is None
    shortest = 3650 * SECONDS_PER_DAY if is_endless else DEFAULT_TIMEOUTS["abandon_after"]
    return int(max(shortest, 10 * (manifest.every or 0)))


def _parse_token_amount(value: Any) -> int:
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) <= 100:
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 2**128:
        raise ValueError('must be an integer amount in the token\'s smallest unit, such as 1000 or "1000"')
    return value


def _parse_reward_policy(value: Any) -> str:
    if value in ("equal", "weight"):
        return str(value)
    try:
        return f"0x{ADDRESS_FORMAT.read(value).hex()}"
    except ValueError:
        raise ValueError('must be "equal", "weight", or the address of a reward policy contract') from None


def _parse_attachment(value: Any) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[a-z0-9.-]{1,64}=.{0,1024}", value) or not value.isprintable():
        raise ValueError('must be a lowercase name, "=" and one line of up to 1,024 characters, such as "units=mmol/L"')
    return value


def _parse_attachments(value: Any) -> tuple[str, ...]:
    entries: tuple[str, ...] = make_list_value_format(ManifestValueFormat(_parse_attachment), 16, min_items=1).read(
        value
    )
    if len({entry.partition("=")[0] for entry in entries}) != len(entries):
        raise ValueError("contains a duplicate name")
    return entries


ATTACHMENTS_FORMAT = ManifestValueFormat(_parse_attachments, list)
BOOL_FORMAT = ManifestValueFormat(_parse_bool)
RPC_ENDPOINT_FORMAT = ManifestValueFormat(_parse_rpc_endpoint)
"""The format of a blockchain endpoint: a node's URL, or the multiaddr of a member or relay that forwards requests to
one.
"""
MULTIADDR_FORMAT = ManifestValueFormat(_parse_multiaddr)
"""The format of a multiaddr. Only the syntax is checked, because the network layer knows which ones it can dial."""
ADDRESS_FORMAT = make_hex_value_format(20, "an address")
TRANSACTION_HASH_FORMAT = make_hex_value_format(32, "a transaction hash")
MODEL_SCHEMA_DIGEST_FORMAT = ManifestValueFormat(
    make_hex_value_format(32, "a sha2-256").read, TRANSACTION_HASH_FORMAT.write, bytes.hex
)
CID_FORMAT = ManifestValueFormat(_parse_cid, format_cid)
TOKEN_AMOUNT_FORMAT = ManifestValueFormat(_parse_token_amount, str)
"""The format of an amount in the token's smallest unit. It is written as a string, because TOML integers end at 2^63."""
ZERO_TO_ONE_FRACTION_FORMAT = make_float_value_format(0, 1, scale=10_000)
METRIC_DIRECTION_FORMAT = ManifestValueFormat(
    lambda value: make_choice_value_format("maximize", "minimize").read(value) == "maximize",
    lambda maximize: "maximize" if maximize else "minimize",
    bool,
)
MERGE_RULE_ID_FORMAT = ManifestValueFormat(
    lambda value: normalize_rule_spelling("".join(make_text_value_format(256).read(value).split()))
)
"""The format of a rule ID, in which whitespace is ignored."""


# Defaults that depend on other keys (docs/reference/protocol.md, section 2)


def uses_secure_aggregation(rule: str) -> bool:
    """Return whether a merge (aggregation) rule, given by its ID or as typed in `swarm.toml`, masks updates."""
    return any(part.partition(".")[0] == "wire=masked" for part in normalize_rule_spelling(rule).split(";"))


def hides_only_sums(rule: str) -> bool:
    """Return whether a merge rule masks a table's sums, but lets members see each site's trees and test results."""
    return "hides=sums" in normalize_rule_spelling(rule).split(";")


def colluders_by_default(initial_members: int) -> int:
    """Return the default number of colluding members, f, that a swarm tolerates.

    Args:
        initial_members: The number of members that the swarm starts with.

    Returns:
        0 for a single member, 1 for up to 6 members, 2 for up to 15, and 3 for more.
    """
    if initial_members == 1:
        return 0
    return 1 if initial_members <= 6 else 2 if initial_members <= 15 else 3


def default_invite_signature_threshold(founders: int, f: int, contracts: int = LATEST_CONTRACT_VERSION) -> int:
    """Return the default number of founders that must sign an invitation, which is half of them, rounded up.

    With several founders and contracts of version 2 or later, the number also exceeds the `f` that could collude.
    """
    half = -(-founders // 2)
    return half if contracts == 1 or founders == 1 else max(half, f + 1)


def default_min_updates_to_merge(initial_members: int, f: int, rule: str) -> int:
    """Return the default minimum number of updates with which a merge can start.

    This is one more than the `f` tolerated colluding members could supply, or two more with secure aggregation. It is
    at least 2, but never more than `initial_members`.
    """
    return min(initial_members, max(2, f + 1 + uses_secure_aggregation(rule)))


def _derive_default_min_updates_to_merge(manifest: Any) -> int:
    return default_min_updates_to_merge(manifest.initial_members, manifest.f, manifest.rule)


# Longer comments in the file


def _file_header_comment(manifest: Any) -> str:
    if manifest.founded:
        return f"""\
The swarm's configuration (manifest). Send this file to every member. Edit only rpc, bootstrap and [local],
because the contract stores the digest of the agreed settings: {manifest.cid}."""
    return """\
Draft configuration for a new swarm. Fill it in, and then run `swarmp2p found`, which deploys the contract and
writes the swarm.toml for the members."""


def _swarm_purpose_toml_comment(manifest: Any) -> str:
    comment = (
        "The purpose and terms that members agree to, as text or as the CID of a document. Every invitation "
        "includes its hash."
    )
    if manifest.founded:
        return comment
    return f"""{comment}
In a draft, you can instead set purpose_file to the document's path (relative to this file) to use its CID."""


def _tolerated_colluders_toml_comment(manifest: Any) -> str:
    return f"""\
The number of colluding members to tolerate (f). Each part of the aggregated model is computed by f + 1 members.
Training continues if up to {manifest.may_die} of the {manifest.initial_members} initial members go offline."""


def _make_local_setting_toml_key_spec(
    form: ManifestValueFormat, name: str, comment: str = "", *, optional: bool = False, example: str = "{}"
) -> TomlKeySpec:
    """Return the specification of a key in the `[local]` section of `swarm.toml`, a member's own settings.

    An `optional` key is written as a comment while it has its default. If the key does not accept its own default,
    `example` supplies a valid value for that comment.
    """
    default = getattr(PeerSettings(), name)
    return TomlKeySpec(
        form, f"settings.{name}", default, comment, omit_default=optional, example=example if optional else ""
    )


_MAX_UINT32 = 2**32 - 1
_FILE_SIZE_FORMAT = make_integer_value_format(8, 2**63 - 1)
_SECONDS_FORMAT = make_integer_value_format(1, _MAX_UINT32)
_DELAY_SECONDS_FORMAT = make_integer_value_format(0, 365 * SECONDS_PER_DAY)
_LOCAL_SETTING_NUMBER_FORMAT = make_float_value_format(0, 1e6)

KeySpecsBySection: TypeAlias = Mapping[str, Mapping[str, TomlKeySpec]]
"""The key specifications by section and key name. The section "" is the top level of the file."""

# fmt: off
MANIFEST_SCHEMA: KeySpecsBySection = {
    "": {
        "name": TomlKeySpec(make_text_value_format(64), "name", comment=_file_header_comment, signed=True),
        "purpose": TomlKeySpec(make_text_value_format(4096), "purpose", "", _swarm_purpose_toml_comment,
            signed=True, omit_default=True),
        "purpose_file": TomlKeySpec(make_text_value_format(4096), "purpose_file", None, _swarm_purpose_toml_comment,
            omit_default=True),
        "attachments": TomlKeySpec(ATTACHMENTS_FORMAT, "attachments", None,
            "Texts that the founders sign for their application's extensions.",
            signed=True, omit_default=True, example='["units=mmol/L"]'),
    },
    "chain": {
        "rpc": TomlKeySpec(make_list_value_format(RPC_ENDPOINT_FORMAT, 16), "rpc", (), """\
Blockchain nodes, in order of preference: URLs, or multiaddrs of members or relays. Each member can choose its own.
The environment variable SWARMP2P_RPC overrides this list. Use it for URLs that contain a password or an API key.""",
            secret=True),
        "id": TomlKeySpec(make_integer_value_format(1, 2**53), "chain_id", 0, omit_default=True),
        "contract": TomlKeySpec(ADDRESS_FORMAT, "contract", b"", omit_default=True),
        "transaction": TomlKeySpec(TRANSACTION_HASH_FORMAT, "transaction", b"",
            "The transaction that deployed the contract. Joining members use it to verify the deployment.", founded=True),
        # Swarms that were founded before version 2 existed do not state a version.
        "contracts": TomlKeySpec(make_integer_value_format(1, LATEST_CONTRACT_VERSION), "contracts",
            lambda m: 1 if m.contract else LATEST_CONTRACT_VERSION,
            "The version of the swarmp2p contracts. Each release supports all versions up to its own.",
            signed=True, since=4, omit_default=lambda m: not m.founded or m.contracts == 1, founded=True),
    },
    "model": {
        "file": TomlKeySpec(make_text_value_format(4096), "genesis_file", None,
            "The path of the initial model's safetensors file, relative to this file.", omit_default=True),
        "genesis": TomlKeySpec(CID_FORMAT, "genesis_cid", None, signed=True,
            omit_default=lambda m: not m.genesis, founded=True),
        "size": TomlKeySpec(_FILE_SIZE_FORMAT, "size", 0, signed=True, founded=True),
        "schema": TomlKeySpec(MODEL_SCHEMA_DIGEST_FORMAT, "schema", b"", signed=True, founded=True),
        "update_size": TomlKeySpec(_FILE_SIZE_FORMAT, "update_size", 0,
            "The size of a model update in bytes. The aggregation rule encodes updates differently from models.",
            signed=True, since=3, founded=True),
        "update_schema": TomlKeySpec(MODEL_SCHEMA_DIGEST_FORMAT, "update_schema", b"", signed=True, since=3, founded=True),
        "public": TomlKeySpec(BOOL_FORMAT, "public", None,
            "Whether members may publish aggregated models, such as on IPFS. If unset, each member decides.",
            signed=True, omit_default=True, example="false"),
    },
    "program": {
        "data": TomlKeySpec(make_text_value_format(4096), "data_file", None, """\
The data dictionary that describes the columns of all members' tables, as a path relative to this file.
See docs/guides/training/tabular-data.md.""",
            omit_default=True, example='"data.toml"'),
        "folder": TomlKeySpec(make_text_value_format(4096), "program_folder", None,
            """\
The directory of the training script that all members run, including its data.toml. Set either this or `data`.
See docs/guides/training/training-script.md.""",
            omit_default=True, example='"program"'),
        "files": TomlKeySpec(CID_FORMAT, "program", None,
            "The CID of the file list of the training script or data dictionary that all members use.",
            signed="program", omit_default=True, founded=True),
    },
    "members": {
        "founders": TomlKeySpec(make_list_value_format(ADDRESS_FORMAT, 64, min_items=1), "founders", comment="""\
The addresses of the founders, who sign the first invitations. `swarmp2p key` prints yours. An invitation needs
invite_signatures founders, which must be more than `colluders` if there are several founders. A single founder can
admit anyone and therefore controls the swarm, so all members must trust it.""", signed=True),
        "invite_signatures": TomlKeySpec(make_integer_value_format(1, 64), "k_invite",
            lambda m: default_invite_signature_threshold(len(m.founders), m.f, m.contracts), signed=True),
        "initial": TomlKeySpec(_MEMBER_COUNT_FORMAT, "initial_members", lambda m: len(m.founders),
            "The number of members that round 1 waits for.", signed="initial_members"),
        "colluders": TomlKeySpec(make_integer_value_format(0, 127), "f", lambda m: colluders_by_default(m.initial_members),
            _tolerated_colluders_toml_comment, signed=True),
    },
    "rounds": {
        "sync_interval": TomlKeySpec(make_integer_value_format(1, _MAX_UINT32), "sync_interval",
            comment="The number of local training batches between two aggregations.", signed=True),
        "leaders": TomlKeySpec(make_integer_value_format(1, 16), "k_max", 16,
            "The maximum number of members that an aggregation is split among. Each aggregates one slice of the "
            "model.", signed=True),
        "min_updates": TomlKeySpec(make_integer_value_format(1, 256), "min_updates", _derive_default_min_updates_to_merge,
            "A round needs at least min_updates updates, and updates from at least `fraction` of the members "
            "that it waits for.", signed=True,
            omit_default=lambda m: not m.founded and m.min_updates == _derive_default_min_updates_to_merge(m), example="{}"),
        "fraction": TomlKeySpec(ZERO_TO_ONE_FRACTION_FORMAT, "fraction", 0.5, signed="fraction_bps"),
        "max_missed": TomlKeySpec(make_integer_value_format(1, 255), "max_missed", 3,
            "The number of consecutive aggregations a member can miss before rounds stop waiting for it.", signed=True),
        "max_rounds": TomlKeySpec(ManifestValueFormat(_parse_round_limit), "max_rounds", 100,
            "Stop after max_rounds aggregations, or after `patience` aggregations without improvement (0 "
            "disables early stopping).", signed=True),
        "patience": TomlKeySpec(make_integer_value_format(0, _MAX_UINT32), "patience", 0, signed=True),
    },
    "timing": {
        "interval": TomlKeySpec(make_float_value_format(0, 1e9), "interval_seconds", comment="""\
Times are in seconds. `interval` is the time that a slow member needs to train sync_interval batches.
Timeouts that a draft leaves out are derived from its other settings and the model's size. Without `grace`, a swarm
with a round limit waits up to a day for members that are working."""),
        "every": TomlKeySpec(make_integer_value_format(1, 366 * SECONDS_PER_DAY), "every", None, signed=True,
            omit_default=True),
        "collect_timeout": TomlKeySpec(_SECONDS_FORMAT, "collect_timeout", _derive_collect_timeout, signed=True),
        "grace": TomlKeySpec(_SECONDS_FORMAT, "grace", _derive_grace, signed=True),
        "offline_grace": TomlKeySpec(ManifestValueFormat(_parse_offline_grace), "offline_grace", None, signed=True,
            omit_default=True),
        "wait_limit": TomlKeySpec(make_integer_value_format(0, _MAX_UINT32), "stated_wait_limit", None,
            "How long a round waits for members that are working. With 0, `grace` is a deadline for them too.",
            signed=True, since=5, omit_default=True),
        "merge_timeout": TomlKeySpec(_SECONDS_FORMAT, "merge_timeout", lambda m: DEFAULT_TIMEOUTS["merge_timeout"],
            signed=True),
        "abandon_after": TomlKeySpec(_SECONDS_FORMAT, "abandon_after", _derive_abandon_after,
            "After this long without an aggregation, anyone may stop the swarm so that funds can be refunded.", signed=True),
    },
    "metric": {
        "name": TomlKeySpec(make_text_value_format(64), "metric.name", DEFAULT_METRIC_NAME,
            """\
The metric that evaluate() returns. Members vote to stop the swarm when it reaches `target`.
min_delta is the smallest change that counts as an improvement.""",
            signed="metric"),
        "direction": TomlKeySpec(METRIC_DIRECTION_FORMAT, "metric.maximize", True, signed="maximize"),
        "target": TomlKeySpec(make_float_value_format(-1e12, 1e12, METRIC_FIXED_POINT_SCALE), "metric.target", None,
            signed="target_micro", example="0.95"),
        "min_delta": TomlKeySpec(make_float_value_format(0, 1e12, METRIC_FIXED_POINT_SCALE), "metric.min_delta", 0.0,
            signed="min_delta_micro"),
        "report": TomlKeySpec(make_choice_value_format("metric", "sum", "votes"), "metric.report", None,
            """\
What members record on the blockchain: the value of the "metric", or only "votes" such as whether the model improved.
With "sum", they record votes, and decide them by a masked sum of the changes in their scores.
The default is "votes" if the swarm has a privacy budget.""",
            signed=True, omit_default=True, example='"votes"'),
        "named_only": TomlKeySpec(BOOL_FORMAT, "metric.named_only", None,
            "Whether evaluate() must return the metric by name. It must if the draft has no name and no direction.",
            signed=True, omit_default=True, example="true"),
        "best_model": TomlKeySpec(make_choice_value_format("combined", "strict"), "best_model_rule", None,
            'Whether the members\' "combined" score chooses the best model, or the "strict" rule of a robust merge.',
            signed=True, since=5, founded=True),
    },
    "merge": {
        "rule": TomlKeySpec(MERGE_RULE_ID_FORMAT, "rule", "weighted_mean/1", """\
The aggregation rule that combines updates into a model. See docs/concepts/aggregation.md for the available rules.
In a draft, a rule without a version gets the codec that suits the model, unless you add one, such as codec = "plain".""",
            signed=True,
            unknown_key_hint='drafts take codec = "int4", and parameters follow the rule, as in "trimmed_mean;beta=0.2"'),
        "apply": TomlKeySpec(MERGE_RULE_ID_FORMAT, "apply", "replace/1", """\
How members resume from an aggregated model: "replace/1" loads it as is, "nesterov/1;momentum=0.9" adds momentum,
which can help with non-IID data, and "elastic/1;alpha=0.5" keeps half of each member's own weights.""",
            signed=True, since=3),
        "max_abs": TomlKeySpec(make_float_value_format(1e-30, 1e36), "max_abs", 1e30,
            "Updates that contain NaN, infinity or a larger absolute value than max_abs are rejected.", signed=True),
    },
    "privacy": {
        "epsilon": TomlKeySpec(make_float_value_format(0.01, 1000), "epsilon", None,
            "The differential privacy budget for each member's training: 1 is strong protection, and 10 is weak.",
            signed=True, omit_default=True, example="8"),
        "results_by_site": TomlKeySpec(BOOL_FORMAT, "results_by_site", None,
            "Whether a site may share its own test results although updates are masked. If unset, only sums are shared.",
            signed=True, omit_default=True, example="true"),
    },
    "rewards": {
        "token": TomlKeySpec(ADDRESS_FORMAT, "rewards.token", None, """\
The ERC-20 token for rewards and stakes. Amounts are in its smallest unit. Each completed round pays per_round, which
`policy` divides: in "equal" parts, by "weight", or as the contract at the given address decides.""",
            signed=True, example='"0x..."             the address of an ERC-20 token; `swarmp2p token` deploys one'),
        "policy": TomlKeySpec(ManifestValueFormat(_parse_reward_policy), "rewards.policy", "equal", signed=True,
            example='"equal"            or "weight", or the address of a contract that implements IRewardPolicy'),
        "per_round": TomlKeySpec(TOKEN_AMOUNT_FORMAT, "rewards.per_round", 0, signed=True, example='"1000"'),
        "attester_share": TomlKeySpec(ZERO_TO_ONE_FRACTION_FORMAT, "rewards.attester_share", 0.0,
            "The fraction of a round's reward that is split equally among the members that signed its result.",
            signed="attester_bps",
            example="0.1        the fraction of each reward for the members that signed the round's result"),
        "min_stake": TomlKeySpec(TOKEN_AMOUNT_FORMAT, "rewards.min_stake", 0,
            """\
The stake (deposit) that every member must pay in. It can be withdrawn unstake_delay seconds after the member has left
and requested it, or after the swarm has ended.""",
            signed=True,
            example='"10000"          the deposit per member; it should exceed what a cheater earns before detection'),
        "unstake_delay": TomlKeySpec(_DELAY_SECONDS_FORMAT, "rewards.unstake_delay", 7 * SECONDS_PER_DAY,
            signed=True, example="604800"),
        "notice": TomlKeySpec(_DELAY_SECONDS_FORMAT, "rewards.notice", 3 * SECONDS_PER_DAY,
            "Seconds between a vote to slash a member's stake and the slashing, so that the member can respond.",
            signed=True, since=4, omit_default=lambda m: m.contracts == 1, example="259200"),
        "treasury": TomlKeySpec(ADDRESS_FORMAT, "rewards.treasury", b"",
            "The contract that holds the rewards and stakes, and the transaction that deployed it.", founded=True),
        "treasury_transaction": TomlKeySpec(TRANSACTION_HASH_FORMAT, "rewards.treasury_transaction", b"", founded=True),
        "policy_transaction": TomlKeySpec(TRANSACTION_HASH_FORMAT, "rewards.policy_transaction", b"", founded=True),
    },
    "agreement": {
        "signatures": TomlKeySpec(make_list_value_format(make_hex_value_format(65, "a signature"), 64), "agreement", (), """\
Each founder's signature of the settings above, created with `swarmp2p agree`. The signatures do not cover the
deployed contracts or their transactions."""),
    },
    "network": {
        "bootstrap": TomlKeySpec(make_list_value_format(MULTIADDR_FORMAT, 64), "bootstrap", (), """\
Multiaddrs of relays (`swarmp2p relay`) and of members that are usually online. The peer also tries the addresses
that members have registered in the contract."""),
    },
    "local": {
        "leader_timeout": _make_local_setting_toml_key_spec(_LOCAL_SETTING_NUMBER_FORMAT, "leader_timeout", """\
Local settings, which can differ between members. Times are in seconds.
keep_rounds: the number of extra rounds for which to keep models and updates, for `swarmp2p audit --deep`.
confirmations: the number of blocks for which to keep those files in case of a chain reorganization. On a Clique chain,
use half the number of validators plus one.
speculative: train from an aggregated model before the contract accepts it, and discard that training if it does not."""),
        "fetch_timeout": _make_local_setting_toml_key_spec(_LOCAL_SETTING_NUMBER_FORMAT, "fetch_timeout"),
        "slack": _make_local_setting_toml_key_spec(_LOCAL_SETTING_NUMBER_FORMAT, "slack"),
        "stagger": _make_local_setting_toml_key_spec(_LOCAL_SETTING_NUMBER_FORMAT, "stagger"),
        "announce_interval": _make_local_setting_toml_key_spec(_LOCAL_SETTING_NUMBER_FORMAT, "announce_interval"),
        "linger": _make_local_setting_toml_key_spec(_LOCAL_SETTING_NUMBER_FORMAT, "linger"),
        "keep_rounds": _make_local_setting_toml_key_spec(make_integer_value_format(0, _MAX_UINT32), "keep_rounds"),
        "confirmations": _make_local_setting_toml_key_spec(make_integer_value_format(0, 1000), "confirmations"),
        "speculative": _make_local_setting_toml_key_spec(BOOL_FORMAT, "speculative"),
        "max_gas_price": _make_local_setting_toml_key_spec(make_float_value_format(0, 1e9), "max_gas_price",
            "The highest gas price to pay (base fee plus tip), in gwei. The peer waits while the price is higher.",
            optional=True),
        "relay_rate": _make_local_setting_toml_key_spec(_LOCAL_SETTING_NUMBER_FORMAT, "relay_rate",
            "The bandwidth in Mbit/s to relay for each member that others cannot reach directly. 0 disables relaying.",
            optional=True),
        "sign_invitations": _make_local_setting_toml_key_spec(
            make_integer_value_format(0, _MAX_UINT32), "sign_invitations", """\
A founder's peer automatically co-signs other founders' invitations that grant at most this aggregation weight, which
lets those founders admit anyone with your signature. With 0, you must sign each invitation manually.""", optional=True),
        "overlap": _make_local_setting_toml_key_spec(BOOL_FORMAT, "overlap",
            "Whether to keep training while a round is completed. If unset, this is enabled on slow links.", optional=True,
            example="false"),
        "round_trip": _make_local_setting_toml_key_spec(make_float_value_format(0, SECONDS_PER_DAY), "round_trip",
            """\
The round-trip time in seconds to the farthest member or blockchain node. Set it if it exceeds 0.25.
See docs/guides/operations/scale-and-latency.md.""", optional=True),
        "gossip": _make_local_setting_toml_key_spec(BOOL_FORMAT, "gossip",
            "Whether to send round messages over the GossipSub mesh instead of directly to each member.", optional=True),
        "limit_updates": _make_local_setting_toml_key_spec(BOOL_FORMAT, "limit_updates", """\
Whether to scale down an update of this member that is far larger than usual, as after a faulty sensor reading.
If unset, this is enabled.""", optional=True, example="true"),
        "hole_punching": _make_local_setting_toml_key_spec(BOOL_FORMAT, "hole_punching",
            "Whether to try a direct connection to a member that was reached through a relay.", optional=True),
        "mdns": _make_local_setting_toml_key_spec(BOOL_FORMAT, "mdns",
            "Whether to find members on the local network by multicast DNS, after their addresses have changed.",
            optional=True),
        "merge": _make_local_setting_toml_key_spec(BOOL_FORMAT, "merge",
            "Whether this member takes part in merging. With false, it only trains.", optional=True),
    },
}
# fmt: on
