"""The files that `make dist` builds."""

import json
import re
import subprocess
import sys
from collections import Counter

import pytest

from interop.manual.packages_support import CHECKOUT, done
from swarmp2p import __version__

pytestmark = pytest.mark.packaging

EXPECTED_PARTS = {
    "swarmp2p": {"libp2p", "@openzeppelin/contracts"},
    "swarmp2p_validator": {"stdlib", "github.com/cometbft/cometbft"},
    "fastecdsa": {"fastecdsa", "gmp"},
    "python_baseconv": {"python-baseconv"},
    "varint": {"varint"},
}


def test_checksums_and_bill_of_materials_cover_every_distribution(tmp_path):
    release = tmp_path / __version__
    release.mkdir()
    (release / "stale.whl").touch()
    subprocess.run([sys.executable, CHECKOUT / "tools/build_release.py", tmp_path], check=True)
    distributions = {path.name for pattern in ("*.whl", "*.tar.gz") for path in release.glob(pattern)}
    counts = Counter(name.split("-")[0] for name in distributions)
    assert counts == {"swarmp2p": 2, "swarmp2p_validator": 3, "fastecdsa": 3, "python_baseconv": 1, "varint": 1}
    assert [name for name in distributions if "-linux_" in name] == []
    notices = (release / "NOTICES.txt").read_text()
    assert re.findall(r"(?m)^===== (\S+)", notices) == ["fastecdsa", "python-baseconv", "varint", "GMP"]
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in notices
    bill = release / f"swarmp2p-{__version__}.cdx.json"
    checked = done("sha256sum", "--check", "--strict", "SHA256SUMS", folder=release)
    assert {*checked.splitlines()} == {f"{name}: OK" for name in (*distributions, bill.name, "NOTICES.txt")}

    document = json.loads(bill.read_text())
    names = {component["bom-ref"]: component["name"] for component in document["components"]}
    parts = {entry["ref"]: {names[ref] for ref in entry["dependsOn"]} for entry in document["dependencies"]}
    assert parts["swarmp2p"] == distributions
    for name in distributions:
        assert EXPECTED_PARTS[name.split("-")[0]] <= parts[name]
