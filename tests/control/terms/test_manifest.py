"""Parsing, rendering, validation and digest of swarm.toml."""

import hashlib
import itertools
import json
import random
import re
import tomllib
import tracemalloc
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from multiformats import CID, multihash

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.draft import load_draft
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest, Rewards, colluders_by_default, validate_manifest
from swarmp2p.control.terms.manifest_file import load_manifest, parse_manifest, render, template_text
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import AgreementMissing, ConfigError
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.registry import BUILTIN_RULES, rule_from_draft, rule_from_id
from tests.control.terms.manifest_support import FOUNDER, MINIMAL

EVERY_KEY = """
name = "all"
purpose_file = "terms.pdf"
attachments = ["units=mg/dL", "codes=ICD-10"]
chain = { rpc = ["http://127.0.0.1:8545"], id = 31415 }
model = { file = "genesis.safetensors", public = true }
program = { data = "data.toml" }
members = { founders = FOUNDERS, initial = 9, colluders = 1, invite_signatures = 2 }
[rounds]
sync_interval = 20
leaders = 3
min_updates = 4
fraction = 0.75
max_missed = 5
max_rounds = 6
patience = 7
[timing]
interval = 30
collect_timeout = 500
grace = 50
merge_timeout = 400
abandon_after = 1000
every = 7
offline_grace = 2
wait_limit = 0
[metric]
name = "loss"
direction = "minimize"
target = 0.0
min_delta = 0.01
report = "metric"
named_only = true
[merge]
rule = "median/1"
apply = "elastic/1;alpha=0.5"
max_abs = 1000
[privacy]
epsilon = 8
results_by_site = true
[rewards]
token = "0x0707070707070707070707070707070707070707"
policy = "weight"
per_round = "340282366920938463463374607431768211455"
attester_share = 0.1
min_stake = 1000
unstake_delay = 100
notice = 0
[network]
bootstrap = ["/ip4/192.0.2.1/tcp/1"]
[local]
leader_timeout = 1
fetch_timeout = 2
slack = 3
stagger = 4
announce_interval = 5
linger = 6
keep_rounds = 7
confirmations = 8
speculative = true
overlap = true
max_gas_price = 9
relay_rate = 10
sign_invitations = 11
round_trip = 12
gossip = true
limit_updates = false
hole_punching = false
mdns = true
merge = false
"""

MASKED = '[merge]\nrule = "weighted_mean;top=10;wire=masked"\n'

PAYS = Rewards(token=b"\x07" * 20, policy="equal", per_round=1000)


def _founded(draft: Manifest) -> Manifest:
    return draft.with_genesis(b"\x01" * 32, 10_000, b"\x02" * 32).with_contract(31415, b"\x03" * 20)


def test_defaults_are_those_of_the_specification() -> None:
    m = parse_manifest(MINIMAL)
    assert (m.f, m.q, m.min_updates, m.fraction, m.k_max, m.k_invite) == (1, 2, 2, 0.5, 16, 1)
    assert (m.collect_timeout, m.grace, m.merge_timeout, m.max_missed, m.max_rounds, m.patience) == (
        600,
        50,
        600,
        3,
        100,
        0,
    )
    assert (m.max_abs, m.rule, m.metric.target, m.metric.maximize) == (1e30, "weighted_mean/1", None, True)
    assert m.settings == PeerSettings()
    assert m.may_die == 2
    assert not m.founded
    assert [colluders_by_default(n) for n in (1, 2, 6, 7, 15, 16, 256)] == [0, 1, 1, 2, 2, 3, 3]


def test_every_key_that_founders_set_reaches_the_members(tmp_path: Path) -> None:
    """If deployment dropped a key, members would get a different manifest than the founders signed."""
    founders = [Key.from_seed(name) for name in "ab"]
    text = EVERY_KEY.replace("FOUNDERS", str([f"0x{each.address.hex()}" for each in founders]))
    (tmp_path / "draft.toml").write_text(text)
    draft = load_draft(tmp_path / "draft.toml")
    assert parse_manifest(render(draft)) == draft
    founded = (
        replace(draft, purpose_file=None, purpose=str(_raw_cid("terms")), data_file=None, program=_raw_cid("program"))
        .with_genesis(b"\x01" * 32, 10_000, b"\x02" * 32, 9_000, b"\x06" * 32)
        .with_treasury(b"\x08" * 20, b"\x08" * 32, b"\x09" * 32)
        .with_contract(31415, b"\x03" * 20, b"\x04" * 32)
    )
    founded = replace(founded, best_model_rule="strict")
    founded = manifest_with_founder_signatures(founded, [agree(founded, each) for each in founders])
    path = tmp_path / "swarm.toml"
    path.write_text(render(founded))
    assert load_manifest(path) == load_manifest(str(path)) == founded
    drafted, written = tomllib.loads(text), tomllib.loads(path.read_text())
    for section, keys in MANIFEST_SCHEMA.items():
        for name, key in keys.items():
            if (place := f"[{section}] {name}") == "[program] folder":  # in the place of `data`: tests/project has it
                continue
            tables = [file.get(section, {}) if section else file for file in (drafted, written)]
            assert any(name in table for table in tables), f"{place}: set it in EVERY_KEY"
            assert name in tables[1] or name in ("file", "purpose_file", "data"), f"{place} is not written"
            assert callable(key.default) or key.value_in(draft if name in tables[0] else founded) != key.default, place


def test_key_in_the_wrong_section_gets_a_hint() -> None:
    text = template_text(b"\1" * 20).replace("# data =", "data =")
    with pytest.raises(ConfigError, match=r"unknown key \[model\] data\. Did you mean data under \[program\]\?"):
        parse_manifest(text)


def test_signed_key_names_are_unique() -> None:
    """All sections but [rewards] share one object in what is signed: of two equal names one could be changed unnoticed."""
    rows = [
        (section, name, key) for section, keys in MANIFEST_SCHEMA.items() for name, key in keys.items() if key.signed
    ]
    for shared in ({"rewards"}, MANIFEST_SCHEMA.keys() - {"rewards"}):
        names = [name if key.signed is True else key.signed for section, name, key in rows if section in shared]
        twice = {name for name in names if [*names, "version", "rewards"].count(name) > 1}
        assert not twice, 'give it another name in what is signed: signed="…"'


def test_defaults_allow_a_single_member_swarm() -> None:
    m = parse_manifest(MINIMAL.replace("initial = 4\n", ""))
    assert (m.initial_members, m.f, m.min_updates, m.may_die) == (1, 0, 1, 0)


def test_contract_config_matches_the_manifest() -> None:
    m = _founded(parse_manifest(MINIMAL))
    config = m.config()
    assert (config.genesis, config.size, config.schema) == (m.genesis, m.size, m.schema)
    assert (config.update_size, config.update_schema) == (m.size, m.schema)
    assert (config.frac_bps, config.initial_members, config.f, config.q) == (5000, 4, 1, 2)
    assert config.founders == (bytes.fromhex(FOUNDER[2:]),)
    assert config.manifest == m.digest
    assert str(m.cid).startswith("bafkrei")
    assert m.purpose_digest == replace(m, purpose=str(_raw_cid(m.purpose))).purpose_digest


@pytest.mark.parametrize("purpose", ["t", "u", "pc", "9B-1", "zkyFhXAkbCp9", "mxgZ0mnb", "Learn to read."])
def test_plain_text_purpose_is_not_parsed_as_a_cid(purpose: str) -> None:
    manifest = replace(parse_manifest(MINIMAL), purpose=purpose)
    assert manifest.purpose_cid is None
    assert manifest.purpose_digest == hashlib.sha256(purpose.encode()).digest()


def _raw_cid(text: str) -> CID:
    return CID("base32", 1, "raw", multihash.digest(text.encode(), "sha2-256"))


def test_digest_covers_agreed_terms_but_not_local_settings() -> None:
    m = _founded(parse_manifest(MINIMAL))
    own = replace(
        m, rpc=("http://elsewhere",), bootstrap=("/ip4/192.0.2.1/tcp/1",), settings=PeerSettings(leader_timeout=1.0),
        chain_id=5, contract=b"\x09" * 20, transaction=b"\x09" * 32,
    )  # fmt: skip
    assert own.digest == m.digest
    assert own.config() == m.config()
    for change in (
        {"name": "x"}, {"purpose": "x"}, {"founders": (b"\x01" * 20,)}, {"fraction": 0.6}, {"grace": 61}, {"rule": "x"},
        {"max_abs": 1e29}, {"metric": replace(m.metric, target=0.9)}, {"sync_interval": 21}, {"genesis": b"\x05" * 32},
        {"abandon_after": 10**6}, {"every": 60}, {"offline_grace": 1}, {"stated_wait_limit": 0},
        {"best_model_rule": "strict"},
        {"rewards": PAYS}, {"metric": replace(m.metric, maximize=False)},
        {"metric": replace(m.metric, min_delta=0.001)}, {"apply": "elastic/1;alpha=0.5"},
        {"attachments": ("units=mg",)}, {"results_by_site": True},
        {"public": True}, {"public": False}, {"epsilon": 8.0}, {"metric": replace(m.metric, report="votes")},
        {"update_size": 9_000, "update_schema": b"\x06" * 32}, {"program": _raw_cid("program")},
    ):  # fmt: skip
        assert replace(m, **change).digest != m.digest, change


def test_digest_covers_rewards_but_not_the_treasury_address() -> None:
    m = replace(_founded(parse_manifest(MINIMAL)), rewards=PAYS)
    assert replace(m, rewards=replace(PAYS, treasury=b"\x08" * 20)).digest == m.digest
    assert m.with_treasury(b"\x08" * 20, b"\x01" * 32, b"\x02" * 32).digest == m.digest
    for change in (
        {"token": b"\x08" * 20}, {"policy": "weight"}, {"per_round": 1}, {"attester_share": 0.2}, {"min_stake": 1},
        {"unstake_delay": 1},
    ):  # fmt: skip
        assert replace(m, rewards=replace(PAYS, **change)).digest != m.digest, change


def test_draft_needs_either_purpose_or_purpose_file(tmp_path: Path) -> None:
    named = MINIMAL.replace('purpose = "learn to read digits"', 'purpose_file = "terms.md"')
    m = parse_manifest(named)
    assert (m.purpose, m.purpose_file) == ("", "terms.md")
    assert parse_manifest(render(m)) == m
    (tmp_path / "draft.toml").write_text(named)
    assert load_draft(tmp_path / "draft.toml").purpose_file == str(tmp_path / "terms.md")
    with pytest.raises(ConfigError, match="digest cannot be computed yet"):
        _ = replace(m, genesis=b"\x01" * 32, size=8).digest
    neither = MINIMAL.replace('purpose = "learn to read digits"\n', "")
    for text in (neither, named.replace("purpose_file", 'purpose = "in words"\npurpose_file')):
        with pytest.raises(ConfigError, match="exactly one of the keys `purpose` and `purpose_file`"):
            parse_manifest(text)


def test_update_size_and_schema_may_differ_from_the_models() -> None:
    draft = parse_manifest(MINIMAL)
    same = draft.with_genesis(b"\x01" * 32, 10_000, b"\x02" * 32, 10_000, b"\x02" * 32)
    assert same == draft.with_genesis(b"\x01" * 32, 10_000, b"\x02" * 32)
    other = draft.with_genesis(b"\x01" * 32, 10_000, b"\x02" * 32, 5_000, b"\x03" * 32)
    config = other.config()
    assert (config.size, config.update_size, config.update_schema) == (10_000, 5_000, b"\x03" * 32)
    founded = render(other.with_contract(31415, b"\x03" * 20))
    with pytest.raises(ConfigError, match="must set both `update_size` and `update_schema`, or neither"):
        parse_manifest(founded.replace("update_size = 5000\n", ""))
    with pytest.raises(ConfigError, match="update_size"):
        parse_manifest(MINIMAL.replace("[model]\n", "[model]\nupdate_size = 9\n"))


def test_digest_matches_released_values() -> None:
    # Founded swarms are bound to it: a change of the canonical form needs a new version in it.
    founded = _founded(parse_manifest(MINIMAL.replace("interval = 30", "interval = 30\ngrace = 60")))
    assert str(founded.cid) == "bafkreif67rzsitf7mhuuwzombs7ahqadnj65votxhscjrpbnpp32dbdcwa"
    second = parse_manifest(render(founded).replace("contracts = 3\n", "contracts = 2\n"))
    assert str(second.cid) == "bafkreieslncyuhdomj5rahriulorsgp4ymufztd22o7mkas23obv2xeodu"
    # Manifests for version 1 contracts have no `contracts` key.
    first = parse_manifest(render(founded).replace("contracts = 3\n", ""))
    assert first.contracts == 1
    assert str(first.cid) == "bafkreia345crablb3t2in2erhbroq6wxkdtgzdsodyoene72sqpiw6neee"
    assert parse_manifest(render(first)) == first


def test_the_default_report_is_omitted() -> None:
    with_deadline = MINIMAL.replace("interval = 30", "interval = 30\ngrace = 60")
    plain = _founded(parse_manifest(with_deadline))
    assert "epsilon" not in render(plain)
    assert "report" not in render(plain)
    said = _founded(parse_manifest(f"metric.report = 'metric'\n{with_deadline}"))
    assert (said, said.digest) == (plain, plain.digest)


def test_privacy_budget_defaults_to_reporting_votes_only() -> None:
    plain, private = parse_manifest(MINIMAL), parse_manifest(f"privacy.epsilon = 8\n{MINIMAL}")
    assert (plain.only_votes, private.only_votes) == (False, True)
    open_ = parse_manifest(f"privacy.epsilon = 8\nmetric.report = 'metric'\n{MINIMAL}")
    assert not open_.only_votes
    assert parse_manifest(render(_founded(open_))) == _founded(open_)
    assert len({_founded(each).digest for each in (plain, private, open_)}) == 3
    assert _founded(replace(private, epsilon=8)).digest == _founded(private).digest, "whole numbers are no others"


_urls = st.sampled_from(["http://a", "https://b/x?y", "http://[::1]:8545"])
_multiaddrs = st.sampled_from(["/ip4/192.0.2.7/tcp/1", "/dns4/a.example/tcp/2/p2p/x"])
_seconds = st.integers(1, 2**32 - 1)
_printable = st.characters(exclude_categories=("C", "Z"), include_characters=" ")
_texts = st.text(_printable, min_size=1, max_size=64).filter(lambda text: bool(text.strip()))


_accounts = st.binary(min_size=20, max_size=20)
_amounts = st.integers(0, 2**128 - 1)
_rewards = st.builds(
    Rewards,
    token=_accounts,
    policy=st.sampled_from(["equal", "weight"]) | _accounts.map(lambda address: "0x" + address.hex()),
    per_round=_amounts,
    attester_share=st.integers(0, 10_000).map(lambda bps: bps / 10_000),
    min_stake=_amounts,
    unstake_delay=st.integers(0, 365 * SECONDS_PER_DAY),
    notice=st.integers(0, 365 * SECONDS_PER_DAY),
)


@st.composite
def drafts(draw: st.DrawFn) -> Manifest:
    base = parse_manifest(MINIMAL)
    initial = draw(st.integers(1, 256))
    founders = draw(st.lists(st.binary(min_size=20, max_size=20), min_size=1, max_size=8, unique=True))
    alone = len(founders) == 1
    f = draw(st.integers(0, min(127 if alone else len(founders) - 1, initial - 1)))
    least = draw(st.integers(f + 1, initial))
    interval = draw(st.floats(0, 1000))
    epsilon = draw(st.none() | st.floats(0.01, 1000))
    collect, merge = draw(st.integers(3001, 2**30)), draw(st.integers(1, 2**30))
    return replace(
        base,
        name=draw(_texts),
        purpose=draw(st.text(min_size=1, max_size=300).filter(lambda text: bool(text.strip()))),
        founders=tuple(founders),
        k_invite=1 if alone else draw(st.integers(f + 1, len(founders))),
        initial_members=initial,
        f=f,
        min_updates=least,
        fraction=draw(st.integers(0, 10_000)) / 10_000,
        k_max=draw(st.integers(1, 16)),
        collect_timeout=collect,
        interval_seconds=interval,
        grace=draw(_seconds),
        max_missed=draw(st.integers(1, 255)),
        max_rounds=draw(_seconds),
        patience=draw(st.integers(0, 5)),
        sync_interval=draw(_seconds),
        merge_timeout=merge,
        abandon_after=collect + merge + draw(st.integers(1, 2**30)),
        rewards=draw(st.none() | _rewards),
        agreement=tuple(draw(st.lists(st.binary(min_size=65, max_size=65), max_size=3, unique=True))),
        metric=replace(
            base.metric,
            name=draw(_texts),
            maximize=draw(st.booleans()),
            target=draw(st.none() | st.floats(-1e12, 1e12)),
            min_delta=draw(st.floats(0, 1e12)),
            report=draw(st.sampled_from([None, "votes" if epsilon is None else "metric"])),
        ),
        max_abs=draw(st.floats(1e-30, 1e36)),
        apply=draw(st.sampled_from(["replace/1", "elastic/1;alpha=0.25"])),
        public=draw(st.sampled_from([None, True, False])),
        epsilon=epsilon,
        rpc=tuple(draw(st.lists(_urls, min_size=1, unique=True))),
        bootstrap=tuple(draw(st.lists(_multiaddrs, unique=True))),
        settings=PeerSettings(*(draw(st.floats(0, 1e6)) for _ in range(6)), keep_rounds=draw(st.integers(0, 2**32 - 1)),
                    confirmations=draw(st.integers(0, 1000)), speculative=draw(st.booleans()), overlap=draw(st.booleans()),
                    max_gas_price=draw(st.just(1000.0) | st.floats(0, 1e9)),
                    relay_rate=draw(st.just(1000.0) | st.floats(0, 1e6)),
                    round_trip=draw(st.just(0.0) | st.floats(0, 86_400)),
                    sign_invitations=draw(st.integers(0, 2**32 - 1))),
        genesis_file=draw(_texts),
    )  # fmt: skip


@pytest.mark.integration
@settings(max_examples=25)
@given(drafts())
def test_draft_round_trips(draft: Manifest) -> None:
    assert parse_manifest(render(draft)) == draft


_hashes = st.just(b"") | st.binary(min_size=32, max_size=32)


@pytest.mark.integration
@settings(max_examples=25)
@given(
    drafts(),
    st.binary(min_size=32, max_size=32),
    st.integers(8, 2**60),
    st.binary(min_size=20, max_size=20),
    st.tuples(_hashes, _hashes, _hashes),
    st.tuples() | st.tuples(st.integers(8, 2**60), st.binary(min_size=32, max_size=32)),
)
def test_deployed_manifest_round_trips(
    draft: Manifest,
    digest: bytes,
    size: int,
    contract: bytes,
    by: tuple[bytes, bytes, bytes],
    update: tuple[int, bytes] | tuple[()],
) -> None:
    complete = draft.with_genesis(digest, size, digest, *update)
    founded = complete.with_treasury(contract[::-1], *by[1:]).with_contract(31415, contract, by[0])
    again = parse_manifest(render(founded))
    assert again == replace(founded, rpc=tuple(url for url in founded.rpc if url != "https://b/x?y"))
    assert again.digest == founded.digest == complete.digest


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("sync_interval", "sync_intervall", "Did you mean sync_interval"),
        ("[timing]", "[timings]", "Did you mean timing"),
        ("name =", "nmae =", "Did you mean name"),
        ('name = "digits"', "", "`name` is missing"),
        ('name = "digits"', 'name = ""', "string of 1 to 64"),
        ("interval = 30", "interval = -1", "number from 0"),
        ("interval = 30", "interval = nan", "number from 0"),
        ("interval = 30", "interval = 201\ncollect_timeout = 600", "three times the training interval"),
        ("initial = 4", "initial = true", "must be an integer"),
        ("initial = 4", "initial = 0", "from 1 to 256"),
        ("initial = 4", "initial = 4\ncolluders = 4", "at least 5 members must compute"),
        ("initial = 4", "initial = 4\ninvite_signatures = 2", "= 2 exceeds the number of founders (1)"),
        ("initial = 4", "initial = 1\ncolluders = 1", "initial = 1 is too low"),
        (
            "sync_interval = 20",
            "sync_interval = 20\nmin_updates = 1",
            "min_updates = 1 is too low: with colluders = 1, at least 2 members",
        ),
        ("sync_interval = 20", "sync_interval = 20\nmin_updates = 5", "exceeds the number of initial members (4)"),
        ("sync_interval = 20", "sync_interval = 20\nfraction = 0.123456", "more than the 4 decimal places"),
        ("[timing]", f"min_updates = 3\nfraction = 0.6\n{MASKED}[timing]", "while a round waits for offline members"),
        ("[timing]", f"min_updates = 2\n{MASKED}[timing]", "update of the only other member in a round"),
        (
            "[timing]",
            f"min_updates = 3\n{MASKED.replace('top', 'group=2;top')}[timing]",
            "update of the only other member in a group",
        ),
        ("[timing]", f'min_updates = 3\n{MASKED}apply = "elastic"\n[timing]', "consecutive updates are similar"),
        ("sync_interval = 20", "sync_interval = 20\nleaders = 17", "from 1 to 16"),
        (FOUNDER, "0x12", "an address"),
        (f'"{FOUNDER}"', f'"{FOUNDER}", "{FOUNDER}"', "duplicate entry"),
        (f'["{FOUNDER}"]', "[]", "1 to 64 entries"),
        ("http://127", "ftp://127", "http:// or https://"),
        ("[model]\n", "[model]\nsize = 5\n", "from 8"),
        ("[model]\n", '[model]\ngenesis = "x"\n', "must be a version 1 CID"),
        ("[model]\n", "[model]\nsize = 500\n", "is not allowed in a draft"),
        ('file = "genesis.safetensors"', "", "`file` in the [model] section is missing"),
        ("[timing]", "[network]\nbootstrap = ['nonsense']\n[timing]", "multiaddr"),
        ("[timing]", "[metric]\ndirection = 'up'\n[timing]", "maximize, minimize"),
        ("[timing]", "[metric]\nreport = 'nothing'\n[timing]", "metric, sum, votes"),
        ("[timing]", "[privacy]\nepsilon = 0\n[timing]", "number from 0.01 to 1000"),
        ("[timing]", "[local]\nlinger = 'long'\n[timing]", "number from"),
        ("[timing]", "[local]\nspeculative = 1\n[timing]", "true or false"),
        ("[timing]", "[timing", "not valid TOML"),
        ("interval = 30", "interval = 30\nabandon_after = 1200", "must exceed collect_timeout + merge_timeout"),
        (
            "[timing]",
            "[rewards]\nper_round = 5\n[timing]",
            "the [rewards] section sets `per_round`, but the setting `token` is missing",
        ),
        ("[timing]", f"[rewards]\ntoken = '{FOUNDER}'\npolicy = 'fair'\n[timing]", 'must be "equal", "weight"'),
        (
            "[timing]",
            f"[rewards]\ntoken = '{FOUNDER}'\nper_round = -1\n[timing]",
            "integer amount in the token's smallest unit",
        ),
        (
            "[timing]",
            f"[rewards]\ntoken = '{FOUNDER}'\nattester_share = 0.12345\n[timing]",
            "more than the 4 decimal places",
        ),
        ("[timing]", f"[rewards]\ntoken = '{FOUNDER}'\ntreasury = '{FOUNDER}'\n[timing]", "is not allowed in a draft"),
        (
            "[chain]",
            f"[chain]\ntransaction = '0x{'12' * 32}'",
            "`transaction` in the [chain] section is not allowed in a draft",
        ),
        ("[chain]", f"[chain]\ntransaction = '{FOUNDER}'", "a transaction hash"),
        ("[timing]", "[agreement]\nsignatures = ['0x12']\n[timing]", "a signature"),
        ("[timing]\ninterval = 30", "timing = 3", "table"),
    ],
)
def test_invalid_manifest_error_names_the_file_and_problem(old: str, new: str, says: str) -> None:
    assert old in MINIMAL
    text = MINIMAL.replace(old, new)
    if new == "timing = 3":
        text = "timing = 3\n" + MINIMAL.replace(old, "")
    with pytest.raises(ConfigError, match=re.escape(says)) as caught:
        parse_manifest(text, "my.toml")
    assert "my.toml" in str(caught.value)
    assert caught.value.hint


def test_loaders_reject_wrong_kind_unsigned_and_damaged_files(tmp_path: Path) -> None:
    path = tmp_path / "swarm.toml"
    path.write_text(MINIMAL)
    draft = load_draft(path)
    with pytest.raises(ConfigError, match="is only a draft"):
        load_manifest(path)
    founder = Key.from_seed("founder")
    founded = replace(_founded(draft), founders=(founder.address,))
    path.write_text(render(founded))
    with pytest.raises(
        AgreementMissing, match=f"not been signed by the founder 0x{founder.address.hex()}.*was modified after"
    ):
        load_manifest(path)
    path.write_text(render(manifest_with_founder_signatures(founded, [agree(founded, founder)])))
    assert load_manifest(path).founded
    with pytest.raises(ConfigError, match="has already been created"):
        load_draft(path)
    text = path.read_text()
    for key in ("id", "genesis", "size", "schema"):
        path.write_text(re.sub(f"(?m)^{key} = .*$", "", text))
        with pytest.raises(ConfigError, match=rf"`{key}` in the \[(chain|model)\] section is missing"):
            load_manifest(path)
    path.write_text(re.sub("(?m)^size = .*$", "size = 1_000_000", text))
    with pytest.raises(ConfigError, match=r"in the \[model\] section, .* is inconsistent with `size`"):
        load_manifest(path)
    path.write_bytes(b'name = "\xe9t\xe9"')
    with pytest.raises(ConfigError, match="UTF-8"):
        load_draft(path)
    with pytest.raises(ConfigError, match="Cannot read"):
        load_draft(tmp_path / "none.toml")


@given(st.text(max_size=200))
def test_random_text_raises_config_error(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_manifest(text)


def test_drafts_have_no_digest() -> None:
    draft = parse_manifest(MINIMAL)
    for attempt in (draft.canonical, draft.config, lambda: draft.genesis_cid):
        with pytest.raises(ConfigError, match="draft"):
            attempt()
    validate_manifest(draft)


def test_template_is_a_valid_draft() -> None:
    text = template_text(b"\x01" * 20)
    draft = parse_manifest(text)
    assert draft.founders == (b"\x01" * 20,)
    assert draft.rule == "weighted_mean", "With a version, the model could not choose the codec."
    assert "[local]" in text
    assert all(line.startswith(("#", "[")) or " = " in line or not line for line in text.splitlines())


def test_multi_founder_template_needs_its_placeholders_replaced() -> None:
    text = template_text(b"\x01" * 20, ("BOB", "CAROL"))
    with pytest.raises(ConfigError, match=r"BOB.*has an invalid entry, which must be an address"):
        parse_manifest(text)
    draft = parse_manifest(text.replace("BOB", "0x" + "02" * 20).replace("CAROL", "0x" + "03" * 20))
    assert draft.founders == (b"\x01" * 20, b"\x02" * 20, b"\x03" * 20)
    assert (draft.k_invite, draft.initial_members) == (2, 3)


HOSTILE_NUMBERS = ["nan", "inf", "-inf", "-1", "0", "1", "1e999", "1e308", "1e-320", "9" * 199, "0x" + "f" * 198]
HOSTILE_VALUES = [
    *HOSTILE_NUMBERS,
    *("true", "1979-05-27", "[]", "{}", "[[1], {}]", '""', '"z"', '"\ud800"', '"\\u0000"', "0x" + "f" * 4000),
    *("[" * 4000, "{" + "a." * 4000 + "a = 1}", f'"{"9" * 5000}"', f'"z{"2" * 9000}"', f'"{FOUNDER}"'),
    *(f'["/ip4/192.0.2.1/tcp/1/p2p/{peer}"]' for peer in ("1", "é", "2" * 9000)),
    *(f'"weighted_mean/1;group={group};wire=masked"' for group in ("", "²", "٣", "9" * 199)),
    f'"{CID("base32", 1, "raw", multihash.digest(b"", "sha2-256", size=4))}"',
]


@pytest.mark.integration
def test_any_text_gives_a_usable_manifest_or_a_short_config_error() -> None:
    rng = random.Random(0)
    draft = replace(parse_manifest(MINIMAL), rewards=PAYS)
    keys = [f"{section}.{key}".lstrip(".") for section, table in MANIFEST_SCHEMA.items() for key in table]
    originals = []
    for manifest in (draft, _founded(draft).with_treasury(b"\x04" * 20)):
        document = tomllib.loads(render(manifest))
        values = {key: document.pop(key) for key in ("name", "purpose")}
        values |= {f"{section}.{key}": value for section, table in document.items() for key, value in table.items()}
        originals.append({key: json.dumps(value) for key, value in values.items()})
    for key, value in itertools.product(keys, HOSTILE_VALUES):
        text = "\n".join(map(" = ".join, (rng.choice(originals) | {key: value}).items()))
        if rng.random() < 0.2:
            at = rng.randrange(len(text))
            text = text[:at] + rng.choice("\"'[]{}.#=\\\r\n") + text[at + rng.randrange(9) :]
        try:
            manifest = parse_manifest(text)
        except ConfigError as error:
            assert len(str(error).encode()) < 1000  # noqa: PT017
        else:
            assert parse_manifest(render(manifest)) == manifest
            assert not manifest.founded or manifest.config()


@pytest.mark.integration
@pytest.mark.parametrize("line", ["a.", "[", "9", "[t{}" + ".a" * 15 + "]\n", "k{} = []\n"])
@pytest.mark.parametrize("count", [250, 4000, 60_000])
def test_hostile_manifest_is_refused_in_bounded_memory(line: str, count: int) -> None:
    text = "".join(map(line.format, range(count))) + "a = 1"
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError):
            parse_manifest(text)
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()


def test_any_rule_text_gives_a_rule_or_a_config_error() -> None:
    rng = random.Random(0)
    rules = [rule_from_draft(name).id for name in BUILTIN_RULES if name != "norm_clipping"]
    rules += [rule_from_draft(f"weighted_mean;wire={wire}").id for wire in ("topk", "int4", "masked;top=9;group=4")]
    rules += ["norm_clipping/1;bound=1", "nesterov/1;momentum=0.9", "elastic/1;alpha=0.5"]
    for _ in range(600):
        parts = re.split("([/;=])", rng.choice(rules))
        parts[rng.randrange(2, len(parts), 2)] = rng.choice([*HOSTILE_NUMBERS, "", "²", "1/0", "1e999999999"])
        for parse in (rule_from_draft, rule_from_id, parse_model_adoption_rule):
            with suppress(ConfigError):
                parse("".join(parts))
