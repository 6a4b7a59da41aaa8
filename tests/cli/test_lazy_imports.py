"""Lazy imports of dependencies that most commands do not need."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

PROGRAM = """
import sys
from swarmp2p.cli.lazy_imports import install_lazy_modules
install_lazy_modules()
import swarmp2p.peer.startup
assert not {"zeroconf", "requests", "rich"} & sys.modules.keys()

from libp2p.host.basic_host import compute_b36_peer_id
from libp2p.peer.id import ID
from swarmp2p.common.identity import Key
assert compute_b36_peer_id(ID.from_base58(Key.generate().peer_id)).startswith("k")
assert "requests" in sys.modules
"""


def test_lazy_modules_are_imported_on_first_use() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
