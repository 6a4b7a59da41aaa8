"""A private Podman for one test, whose base image is the minimal Debian of `tools/debian-root`."""

import os
import subprocess
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from interop.support.cli_runner import Command

ROOT = Path(__file__).parents[3]
BASE_IMAGE = "localhost/minimal-debian"
SYSTEM_CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
INDEX_VARIABLES = ("PIP_INDEX_URL", "UV_DEFAULT_INDEX", "HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy")
# These settings let Podman run without systemd, also inside a virtual machine with low resource limits.
CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
tmp_dir = "{folder}/tmp"
[network]
network_config_dir = "{folder}/networks"
"""
STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{folder}/storage"
runroot = "{runroot}"
"""


class Podman:
    """The `podman` command with its own images and containers."""

    def __init__(self, stack, folder):
        self._stack, self.folder = stack, folder
        (folder / "containers.conf").write_text(CONTAINERS_CONF.format(folder=folder))
        # With a path of more than 50 characters, the command with which Podman restarts a container fails silently.
        runroot = stack.enter_context(TemporaryDirectory(prefix="podman-", dir="/tmp", ignore_cleanup_errors=True))
        (folder / "storage.conf").write_text(STORAGE_CONF.format(folder=folder, runroot=runroot))
        self.variables = os.environ | {
            "CONTAINERS_CONF": str(folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
        }

    def start(self, words, folder=None, given="", **variables):
        """Start a command that uses this Podman."""
        command = Command([*map(str, words)], folder or self.folder, given, self.variables | variables)
        self._stack.callback(command.kill)
        return command

    def __call__(self, *words, code=0, timeout=1800):
        """Run `podman` to its end, and return its output."""
        command = self.start(["podman", *words])
        command.process.wait(timeout)
        return command.ends(code)

    def import_base_image(self):
        """Make the base image, with this machine's package index and certificates, as a site's own image has them."""
        settings = {"PIP_CERT": SYSTEM_CERTIFICATES, "UV_SYSTEM_CERTS": "true", "UV_HTTP_TIMEOUT": "180"}
        settings |= {name: os.environ[name] for name in INDEX_VARIABLES if name in os.environ}
        settings["PATH"] = "/usr/local/bin:/usr/sbin:/usr/bin"
        subprocess.run(["tar", "-C", ROOT / ".tools/debian-root", "-cf", self.folder / "base.tar", "."], check=True)
        self("import", *(f"--change=ENV {name}={value}" for name, value in settings.items()), "base.tar", BASE_IMAGE)
        (self.folder / "base.tar").unlink()

    def import_go_image(self):
        """Make an image of this machine's Go, and return the options with which a build uses it and its caches."""
        subprocess.run(["go", "mod", "download"], cwd=ROOT / "validator", check=True)
        root, modules, cache = subprocess.check_output(
            ["go", "env", "GOROOT", "GOMODCACHE", "GOCACHE"], text=True
        ).split()
        subprocess.run(
            ["tar", "-C", root, "--transform=s,^.,usr/local/go,", "-chf", self.folder / "go.tar", "."], check=True
        )
        self("import", "go.tar", "localhost/go")
        return [
            "--build-arg=GO=localhost/go",
            f"--volume={modules}:/root/go/pkg/mod",
            f"--volume={cache}:/root/.cache/go-build",
        ]


@contextmanager
def open_podman(stack, folder):
    """Yield a Podman that has the base image, and remove its containers and images afterward."""
    podman = Podman(stack, folder)
    try:
        podman.import_base_image()
        yield podman
    finally:
        podman("rm", "--all", "--force", "--time", 0)
        podman("network", "prune", "--force")
        podman("rmi", "--all", "--force")
