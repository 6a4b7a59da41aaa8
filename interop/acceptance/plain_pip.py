"""Plain pip installs the files of `make dist` in a Debian without a compiler or GMP's headers: `make accept-pip`."""

import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from interop.acceptance.deploy.podman import BASE_IMAGE, ROOT, open_podman
from swarmp2p import __version__
from tests.reader.blocks import blocks_of

PIP_INSTALL, ADD_VALIDATOR = (block.body for block in blocks_of(ROOT / "docs/install.md") if "DIST" in block.body)
SETUP = """
apt-get update
apt-get install --yes --no-install-recommends ca-certificates git python3-venv
test -z "$(command -v gcc cc clang)"
"""
MEMBER = """
import sys

import numpy as np

from swarmp2p import BlockingSwarmPeer, load_weights


class Learner:
    weight = int(sys.argv[1])
    values = np.zeros(3, np.float32)

    def train(self, interval):
        self.values = self.values + self.weight

    def evaluate(self):
        return None

    def get_weights(self):
        return {"values": self.values}

    def set_weights(self, weights):
        self.values = weights["values"].copy()


options = {"home": f"state-{Learner.weight}", "learner": Learner(), "listen": ["127.0.0.1:0"]}
if len(sys.argv) == 2:
    with BlockingSwarmPeer.create(members=2, rounds=2, sync_interval=1, **options) as peer:
        print(peer.ticket("south"), flush=True)
        peer.run()
else:
    with BlockingSwarmPeer.join(sys.argv[2], **options) as peer:
        peer.run()
print("result", load_weights(options["home"])["values"][0])
"""


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sources")
    subprocess.run([sys.executable, ROOT / "tools/build_release.py", folder, "--this-platform"], check=True)
    subprocess.run(["git", "clone", "--quiet", "--bare", ROOT, folder / "swarmp2p.git"], check=True)
    (folder / "member.py").write_text(MEMBER)
    return folder


@pytest.fixture(scope="module")
def shell(sources, tmp_path_factory):
    """A function that runs a script in the container, and returns its output."""
    with ExitStack() as stack, open_podman(stack, tmp_path_factory.mktemp("podman")) as podman:
        options = "--network=host", "--env=DEBIAN_FRONTEND=noninteractive", f"--volume={sources}:/sources:ro"
        podman("run", "--detach", "--name=machine", *options, BASE_IMAGE, "sleep", "infinity")

        def run(script):
            script = script.replace("DIST", f"/sources/{__version__}")
            return podman("exec", "machine", "bash", "-eo", "pipefail", "-c", script)

        run(SETUP)
        yield run


@pytest.mark.parametrize("kind", ["wheel", "git"])
def test_two_members_train_after_the_commands_of_the_guide(kind, sources, shell):
    (wheel,) = sources.glob("*/swarmp2p-*manylinux*.whl")
    source = f"file://DIST/{wheel.name}" if kind == "wheel" else "git+file://localhost/sources/swarmp2p.git"
    activate = f"cd /opt/{kind}\n. bin/activate\n"
    shell(f"python3 -m venv /opt/{kind}")
    shell(activate + PIP_INSTALL.replace("SOURCE", source))
    shell(activate + ADD_VALIDATOR)
    shell(activate + "pip check\ncommand -v swarmp2p-validator")
    assert "fastecdsa.libs/libgmp" in shell(activate + "ldd lib/*/site-packages/fastecdsa/curvemath*.so")
    assert ("C extensions" in shell(activate + "swarmp2p --version")) == (kind == "git")

    member = "python /sources/member.py"
    output = shell(activate + f"{member} 1 | (read ticket; {member} 3 $ticket; cat)")
    assert re.findall(r"result (\S+)", output) == ["5.0", "5.0"], output  # Each round adds (1·1 + 3·3) / 4.
