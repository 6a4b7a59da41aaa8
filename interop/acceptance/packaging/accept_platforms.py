"""On Python 3.13, the extras have wheels for Apple silicon and for Linux on ARM, according to the package index."""

import pytest

from interop.manual.packages_support import CHECKOUT, UV, done

pytestmark = pytest.mark.packaging

PURE_PYTHON_SOURCES = ("python-baseconv", "varint")


@pytest.mark.parametrize("platform", ["aarch64-apple-darwin", "aarch64-manylinux_2_36"])
@pytest.mark.parametrize("extra", ["dev", "ray", "flower", "nvflare"])  # `dev` includes all others.
def test_an_extra_needs_no_compiler(extra, platform):
    options = [f"--extra={extra}", f"--python-platform={platform}", "--python-version=3.13", "--only-binary=:all:"]
    options += [f"--no-binary={name}" for name in PURE_PYTHON_SOURCES]
    if extra == "dev":
        options.append("--constraints=constraints.txt")
    pins = done(
        "env", "MACOSX_DEPLOYMENT_TARGET=14.0", *UV, "pip", "compile", "pyproject.toml", *options, folder=CHECKOUT
    )
    assert "\nlibp2p==" in pins
