"""The files that `make dist` builds."""

import json
import re
import shutil
import subprocess
import sys
from collections import Counter

import pytest

from interop.manual.packages_support import CHECKOUT, done
from swarmp2p import __version__

pytestmark = pytest.mark.packaging

EXPECTED_PARTS = {
    "swarmp2p": {"libp2p", "@openzeppelin/contracts"},
    "swarmp2p_device": {"cryptography", "numpy", "safetensors"},
    "swarmp2p_validator": {"stdlib", "github.com/cometbft/cometbft"},
    "fastecdsa": {"fastecdsa", "gmp"},
    "coincurve": {"coincurve", "secp256k1"},
}


def test_checksums_and_bill_of_materials_cover_every_distribution(tmp_path):
    release = tmp_path / __version__
    release.mkdir()
    (release / "stale.whl").touch()
    subprocess.run([sys.executable, CHECKOUT / "tools/build_release.py", tmp_path], check=True)
    distributions = {path.name for pattern in ("*.whl", "*.tar.gz") for path in release.glob(pattern)}
    counts = Counter(name.split("-")[0] for name in distributions)
    assert counts.pop("swarmp2p_device") == 1
    # Other dependencies lack wheels only until they publish them for the latest Python.
    assert counts >= Counter(swarmp2p=2, swarmp2p_validator=3, fastecdsa=3, coincurve=2, python_baseconv=1, varint=1)
    assert [name for name in distributions if "-linux_" in name] == []
    for wheel in release.glob("*.whl"):
        shutil.unpack_archive(wheel, tmp_path / "unpacked", "zip")
    linking = done("readelf", "--dynamic", *(tmp_path / "unpacked").rglob("*.so"), folder=tmp_path)
    assert not re.findall(r"path: .*[\[:]/.*|libpython.*", linking)
    notices = (release / "NOTICES.txt").read_text()
    credited = {name.replace("-", "_") for name in re.findall(r"(?m)^===== (\S+)", notices)}
    assert credited == counts.keys() - {"swarmp2p", "swarmp2p_validator"} | {"libffi", "libgmp", "libsecp256k1"}
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in notices
    bill = release / f"swarmp2p-{__version__}.cdx.json"
    checked = done("sha256sum", "--check", "--strict", "SHA256SUMS", folder=release)
    assert {*checked.splitlines()} == {f"{name}: OK" for name in (*distributions, bill.name, "NOTICES.txt")}

    document = json.loads(bill.read_text())
    names = {component["bom-ref"]: component["name"] for component in document["components"]}
    parts = {entry["ref"]: {names[ref] for ref in entry["dependsOn"]} for entry in document["dependencies"]}
    assert parts["swarmp2p"] == distributions
    for name in distributions:
        package = name.split("-")[0]
        assert EXPECTED_PARTS.get(package, {package.replace("_", "-")}) <= parts[name]
