"""tools/uv configures uv with the same package indexes as pip."""

import os
import runpy
from collections.abc import Callable
from pathlib import Path

import pytest

TOOL = runpy.run_path(str(Path(__file__).parent.parent / "tools" / "uv"))
for_uv: Callable[[dict[str, str], str], dict[str, str]] = TOOL["for_uv"]
settings_of_pip: Callable[[], dict[str, str]] = TOOL["settings_of_pip"]


@pytest.mark.integration
def test_pip_config_and_environment_are_translated_for_uv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = tmp_path / "pip.conf"
    config.write_text(
        "[global]\nindex-url = https://a.example/simple\ntimeout = 9\n"
        "[install]\nextra-index-url =\n    https://b.example/simple\n    https://c.example/simple\n"
    )
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", str(config))
    monkeypatch.setenv("PIP_TIMEOUT", "20")
    monkeypatch.setenv("PIP_CERT", "/our/certificates.pem")
    found = for_uv(settings_of_pip(), "")
    assert found["UV_DEFAULT_INDEX"] == "https://a.example/simple"
    assert found["UV_INDEX"] == "https://b.example/simple https://c.example/simple"
    assert found["UV_INDEX_STRATEGY"] == "unsafe-best-match"
    assert found["UV_HTTP_TIMEOUT"] == "20"
    assert found["SSL_CERT_FILE"] == "/our/certificates.pem"


def test_torch_index_is_appended_to_the_extra_indexes() -> None:
    assert for_uv({"extra-index-url": "https://b.example"}, "https://t.example")["UV_INDEX"] == (
        "https://b.example https://t.example"
    )
    assert "UV_INDEX" not in for_uv({}, "")


def test_missing_find_links_directories_are_skipped(tmp_path: Path) -> None:
    assert for_uv({"find-links": f"{tmp_path} /nowhere"}, "")["UV_FIND_LINKS"] == str(tmp_path)
    assert "UV_FIND_LINKS" not in for_uv({"find-links": "/nowhere"}, "")
