"""The files that `make dist` builds."""

import json
import subprocess
import sys

import pytest

from interop.manual.packages_support import CHECKOUT, done
from swarmp2p import __version__

pytestmark = pytest.mark.packaging


def test_checksums_and_bill_of_materials_cover_every_distribution(tmp_path):
    release = tmp_path / __version__
    release.mkdir()
    (release / "stale.whl").touch()
    subprocess.run([sys.executable, CHECKOUT / "tools/build_release.py", tmp_path], check=True)
    distributions = {path.name for pattern in ("*.whl", "*.tar.gz") for path in release.glob(pattern)}
    assert sorted(name.split("-")[0] for name in distributions) == ["swarmp2p"] * 2 + ["swarmp2p_validator"] * 3
    bill = release / f"swarmp2p-{__version__}.cdx.json"
    checked = done("sha256sum", "--check", "--strict", "SHA256SUMS", folder=release)
    assert {*checked.splitlines()} == {f"{name}: OK" for name in (*distributions, bill.name)}

    document = json.loads(bill.read_text())
    names = {component["bom-ref"]: component["name"] for component in document["components"]}
    parts = {entry["ref"]: {names[ref] for ref in entry["dependsOn"]} for entry in document["dependencies"]}
    assert parts["swarmp2p"] == distributions
    for name in distributions:
        expected = (
            {"stdlib", "github.com/cometbft/cometbft"} if "validator" in name else {"libp2p", "@openzeppelin/contracts"}
        )
        assert expected <= parts[name]
