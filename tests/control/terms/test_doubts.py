"""Warnings about a draft manifest: short timeouts and a placeholder purpose."""

import logging
import tomllib
from dataclasses import replace
from importlib import resources

import pytest

from swarmp2p.control.terms.manifest_file import template_text
from swarmp2p.control.terms.summary import DEMO_SWARM_PURPOSE_TEXT, draft_manifest_warnings, log_draft_manifest_warnings
from swarmp2p.core.config import PeerSettings
from swarmp2p.testing.local_swarm import local_draft

DRAFT = replace(
    local_draft((b"\x01" * 20,), 3, 10, ("http://127.0.0.1:1",)),
    interval_seconds=120.0, grace=60, collect_timeout=600, merge_timeout=600, size=20_000_000,
)  # fmt: skip


def test_default_timeouts_cause_no_warning() -> None:
    assert draft_manifest_warnings(DRAFT) == []
    assert draft_manifest_warnings(replace(DRAFT, grace=30)) == []


def test_short_grace_period_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    log_draft_manifest_warnings(replace(DRAFT, grace=10))
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert "grace = 10 s is short" in record.getMessage()
    assert "Set [timing] grace to 60." in record.getMessage()


def test_large_model_needs_a_longer_merge_timeout() -> None:
    (said,) = draft_manifest_warnings(replace(DRAFT, size=1_000_000_000))
    assert "upload speed of 53 Mbit/s" in said
    assert "Set merge_timeout to 3200" in said
    assert draft_manifest_warnings(replace(DRAFT, size=1_000_000_000, merge_timeout=3200)) == []
    assert draft_manifest_warnings(replace(DRAFT, size=1_000_000_000, update_size=100_000_000)) == []


def test_high_latency_needs_longer_timeouts() -> None:
    assert draft_manifest_warnings(replace(DRAFT, settings=PeerSettings(round_trip=0.6))) == []
    (said,) = draft_manifest_warnings(replace(DRAFT, settings=PeerSettings(round_trip=10), merge_timeout=720))
    assert "round-trip time of 10 s requires at least grace = 240, collect_timeout = 1440 under [timing]" in said


def test_placeholder_purpose_causes_a_warning() -> None:
    (said,) = draft_manifest_warnings(
        replace(DRAFT, purpose=tomllib.loads(template_text(bytes(19) + b"\1"))["purpose"])
    )
    assert "is still the placeholder text. Describe what the swarm is for" in said
    assert (
        tomllib.loads(resources.files("swarmp2p.project.templates").joinpath("draft.toml").read_text())["purpose"]
        == DEMO_SWARM_PURPOSE_TEXT
    )
