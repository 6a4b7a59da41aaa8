"""Merge rule plugins, loaded through entry points."""

from collections.abc import Callable
from pathlib import Path

import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.registry import rule_from_draft, rule_from_id

RULE = """
from swarmp2p.ml.merge.rule import Rule

class Nearest(Rule):
    NAME = "nearest"

    def floats(self, block):
        block.out[:] = block.values[0]

nothing = 7
"""


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that simulates installing a plugin package."""
    monkeypatch.syspath_prepend(str(tmp_path))

    def put(version: str = "2.1", place: str = "ward_rules:Nearest") -> None:
        for old in tmp_path.glob("*.dist-info/*"):
            old.unlink()
        (tmp_path / "ward_rules.py").write_text(RULE, encoding="utf-8")
        info = tmp_path / f"ward_rules-{version}.dist-info"
        info.mkdir(exist_ok=True)
        (info / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: ward-rules\nVersion: {version}\n", encoding="utf-8"
        )
        (info / "entry_points.txt").write_text(f"[swarmp2p.merge_rules]\nnearest = {place}\n", encoding="utf-8")

    return put


def test_plugin_rule_id_includes_package_and_version(install: Callable[..., None]) -> None:
    install()
    rule = rule_from_draft("nearest; wire=bf16")
    assert rule.id == "nearest/1;down=int8.2;package=ward-rules+2.1;wire=bf16"
    assert rule_from_id(rule.id).id == rule_from_draft(rule.id).id == rule.id


def test_plugin_rule_requires_the_exact_package_version(install: Callable[..., None]) -> None:
    rule_id = "nearest/1;package=ward-rules+2.1"
    with pytest.raises(
        ConfigError, match=r"requires the package ward-rules 2\.1, which is not installed.*ward-rules==2\.1"
    ):
        rule_from_id(rule_id)
    install("2.2")
    with pytest.raises(
        ConfigError, match=r"requires ward-rules 2\.1, but ward-rules 2\.2 is installed\..*ward-rules==2\.1"
    ):
        rule_from_id(rule_id)


def test_rule_id_without_a_package_resolves_only_to_builtin_rules(install: Callable[..., None]) -> None:
    install()
    assert rule_from_id("weighted_mean/1").id == "weighted_mean/1"
    with pytest.raises(ConfigError, match="Unknown merge rule 'nearest'"):
        rule_from_id("nearest/1")  # the ID names no package
    with pytest.raises(ConfigError, match=r"coordinate_median, .*nearest"):
        rule_from_draft("farthest")


@pytest.mark.parametrize(
    ("place", "told"),
    [("ward_rules:nothing", "not a merge rule named nearest"), ("ward_rules:gone", "Could not load the merge rule")],
)
def test_invalid_entry_point_is_reported(install: Callable[..., None], place: str, told: str) -> None:
    install(place=place)
    with pytest.raises(ConfigError, match=told):
        rule_from_draft("nearest")
