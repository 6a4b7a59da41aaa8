"""The README's installation and its five commands, as an ordinary user of a minimal Debian that has no compiler."""

import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from interop.acceptance.deploy.podman import BASE_IMAGE, ROOT, open_podman
from interop.support.cli_runner import tickets_of
from tests.reader.blocks import blocks_of

INSTALLATION, NEW_AND_SIMULATE, OPEN, JOIN, *_ = (b.body for b in blocks_of(ROOT / "README.md") if b.language == "bash")
SYSTEM_PACKAGES, _, FROM_CHECKOUT = INSTALLATION.partition("\n")
(FROM_SOURCE,) = (block.body for block in blocks_of(ROOT / "docs/install.md") if "pipx" in block.body)
ACTIVATE = ". ~/swarm/bin/activate\n"


@pytest.fixture(scope="module")
def podman(tmp_path_factory):
    with ExitStack() as stack, open_podman(stack, tmp_path_factory.mktemp("podman")) as opened:
        yield opened


@pytest.fixture(scope="module")
def shell(podman, tmp_path_factory):
    """A function that starts a script of a user, on a machine that has the README's system packages."""
    sources = tmp_path_factory.mktemp("sources")
    sources.chmod(0o755)
    subprocess.run(["git", "clone", "--quiet", "--bare", "--no-local", ROOT, sources / "swarmp2p.git"], check=True)
    subprocess.run(
        [sys.executable, ROOT / "tools/uv", "build", "--quiet", "--out-dir", sources, ROOT], cwd=sources, check=True
    )
    options = "--network=host", "--security-opt=unmask=/proc/*", "--volume", f"{sources}:/sources"
    podman("run", "--detach", "--name", "machine", *options, BASE_IMAGE, "sleep", "infinity")
    setup = f"apt-get update && yes | {SYSTEM_PACKAGES.removeprefix('sudo ')} git"
    podman("exec", "--env", "DEBIAN_FRONTEND=noninteractive", "machine", "bash", "-c", setup)
    podman("exec", "machine", "git", "clone", "/sources/swarmp2p.git", "/etc/skel/swarmp2p-checkout")
    users = "useradd -m checkout && useradd -m wheel && useradd -m git && chown -R git /sources/*.git"
    podman("exec", "machine", "bash", "-c", users)
    assert podman("exec", "machine", "bash", "-c", "command -v gcc cc clang || echo none").strip() == "none"

    def start(user, script, given=""):
        words = "--interactive", "--user", user, "--workdir", f"/home/{user}", "machine", "bash", "-ec", script
        return podman.start(["podman", "exec", *words], given=given)

    start.wheel = next(sources.glob("*.whl")).name
    return start


@pytest.mark.parametrize("source", ["checkout", "wheel", "git"])
def test_installation_and_the_five_commands(source, shell):
    installation = {
        "checkout": f"cd swarmp2p-checkout\n{FROM_CHECKOUT}\ntools/install demo,formats\npython -c 'import pyreadstat'",
        "wheel": FROM_SOURCE.replace("SOURCE", f"/sources/{shell.wheel}"),
        "git": FROM_SOURCE.replace("SOURCE", "git+file:///sources/swarmp2p.git"),
    }
    shell(source, installation[source]).ends()
    shell(source, "rm -rf swarmp2p-checkout").ends()
    version = shell(source, ACTIVATE + "swarmp2p --version").ends()
    assert ("optional C extensions" in version) == (source != "wheel"), version

    shell(source, ACTIVATE + NEW_AND_SIMULATE).ends()
    listen = "swarmp2p open --listen 127.0.0.1:0"
    opened = shell(source, f"{ACTIVATE}cd heart\n{OPEN.replace('swarmp2p open', listen)}")
    (ticket,) = tickets_of(opened, "south")
    joined = shell(source, f"{ACTIVATE}mkdir partner; cd partner\n{JOIN.replace('TICKET', ticket)}", "y\n").ends()
    auc = re.search(r"Saved the best model to best_model.safetensors.* AUC is ([\d.]*\d)", joined)
    assert float(auc[1]) > 0.9
    opened.until("Saved the best model")
    shell(source, "cmp heart/best_model.safetensors partner/heart/best_model.safetensors").ends()
    print(source, auc[0])

    # The hint for a missing extra must not need a compiler either.
    code = "from swarmp2p.common.extras import install_command; print(install_command('gpus'))"
    hint = shell(source, f'{ACTIVATE}python -c "{code}"').ends().strip()
    shell(source, f"{hint}\n{ACTIVATE}python -c 'import loky, swarmp2p.simulation.gpu_workers'").ends()
