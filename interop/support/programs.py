"""The external programs that tests need, and how to install them.

Mark a test with `pytest.mark.needs("kubo")`. The top-level conftest.py then checks for the program before the test runs.
"""

import os
import shutil
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path

from swarmp2p.control.devchain.anvil import find_anvil
from swarmp2p.control.validator.program import find_program
from swarmp2p.core.errors import ConfigError

ROOT = Path(__file__).resolve().parents[2]
NODE = shutil.which("node")
GETH_DEV = ROOT / ".tools/bin/geth-dev"
KUBO_BINARY_VARIABLE = "SWARMP2P_TEST_KUBO"
"""The environment variable through which `--kubo-binary` also reaches the processes that tests start."""


def find_kubo():
    return Path(os.environ.get(KUBO_BINARY_VARIABLE) or ROOT / ".tools/bin/ipfs")


def find_nginx():
    return shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")


def find_chromedriver():
    return shutil.which("chromedriver")


PROGRAMS: dict[str, tuple[Callable[[], object], str]] = {
    "anvil": (find_anvil, "make contracts/node_modules/installed"),
    "chromium": (find_chromedriver, "tools/system-packages chromium"),
    "geth-dev": (lambda: shutil.which(GETH_DEV), "tools/geth"),
    "ip": (lambda: shutil.which("ip"), "tools/system-packages network"),
    "javascript": (
        lambda: NODE and (ROOT / "interop/node_modules/.installed").exists(),
        "make interop/node_modules/.installed",
    ),
    "kubo": (lambda: shutil.which(find_kubo()), "tools/kubo"),
    "nginx": (find_nginx, "tools/system-packages nginx"),
    "validator": (find_program, "make validator"),
}
"""For each program, a function that finds it and the command that installs it."""


def namespaces_unavailable_reason():
    """Return the problem and a hint if this user cannot create a network namespace, or else None."""
    probe = subprocess.run(
        "unshare --map-root-user --net true", shell=True, capture_output=True, text=True, check=False
    )
    if probe.returncode:
        return (
            f"This test needs network namespaces: {probe.stderr.strip()}.",
            "Allow user namespaces, or run it as root.",
        )
    return None


def sandbox_unavailable_reason() -> str | None:
    from swarmp2p.sandbox import bubblewrap  # The tests of a peer run without the applications.

    return bubblewrap.sandbox_unavailable_reason()


SYSTEM_FEATURES = {"namespaces": namespaces_unavailable_reason, "sandbox": sandbox_unavailable_reason}
"""For each feature that a system may forbid, a function that returns the problem and a hint, or None if it works."""


@cache
def describe_missing(name):
    """Return a message that says how to get a missing program or system feature, or None if it is available."""
    if name in SYSTEM_FEATURES:
        reason = SYSTEM_FEATURES[name]()
        return reason and " ".join(reason)
    find, command = PROGRAMS[name]
    try:
        if find():
            return None
    except ConfigError:
        pass
    return f"This test needs {name}, which is not installed. Install it with: {command}"
