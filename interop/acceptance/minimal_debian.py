"""`make demo` and `make test` set themselves up in a Debian that has only git, make and Python: `make accept-debian`."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from interop.acceptance.deploy.podman import BASE_IMAGE, ROOT, SYSTEM_CERTIFICATES, open_podman

SETUP = """
apt-get update
apt-get install --yes --no-install-recommends ca-certificates git make python3
git clone /sources/swarmp2p.git /root/swarmp2p
cd /root/swarmp2p
"""
INHERITED_VARIABLES = ("TORCH_INDEX_URL", "NPM_CONFIG_REGISTRY", "npm_config_registry")


@pytest.mark.parametrize("target", ["demo", "test"])
def test_a_target_sets_itself_up(target, tmp_path_factory):
    sources = tmp_path_factory.mktemp("sources")
    subprocess.run(["git", "clone", "--quiet", "--bare", "--no-local", ROOT, sources / "swarmp2p.git"], check=True)
    options = [
        "--rm",
        "--network=host",
        "--security-opt=unmask=/proc/*",
        f"--volume={sources}:/sources:ro",
        "--env=DEBIAN_FRONTEND=noninteractive",
        f"--env=NODE_EXTRA_CA_CERTS={SYSTEM_CERTIFICATES}",
        *(f"--env={name}" for name in INHERITED_VARIABLES if name in os.environ),
    ]
    with ExitStack() as stack, open_podman(stack, tmp_path_factory.mktemp("podman")) as podman:
        # The final `exit` keeps bash as the first process, where it reaps the tests' orphaned processes.
        print(podman("run", *options, BASE_IMAGE, "bash", "-ec", f"{SETUP}make {target}\nexit", timeout=3000))
