"""Two members in Podman containers, built from the Containerfile and started from the Compose file as the guide says."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import pytest

from interop.acceptance.deploy.podman import BASE_IMAGE, ROOT, open_podman
from interop.apps.predict_support import patients
from interop.support.cli_runner import LIMIT, complete_draft, tickets_of
from swarmp2p.common.ports import free_ports
from tests.reader.blocks import blocks_of

BUILD, PREPARE, JOIN, FOUND = (
    block.body.splitlines() for block in blocks_of(ROOT / "docs/guides/operations/containers.md")
)
SANDBOX_TESTS = ("interop/adapters/test_sandbox.py", "interop/adapters/test_confined.py")
TESTS_THAT_NEED_PYTORCH = (
    "test_parallel_training_works",
    "test_restarted_script_keeps_spending_the_same_privacy_budget",
)
"""The default image has no PyTorch."""


@pytest.fixture(scope="module")
def podman(tmp_path_factory):
    with ExitStack() as stack, open_podman(stack, tmp_path_factory.mktemp("podman")) as opened:
        build_image(opened)
        yield opened


def build_image(podman, command=BUILD[0]):
    _, build, *options, _ = shlex.split(command)
    options += podman.import_go_image()
    podman(build, *options, "--layers=false", "--network=host", "--build-arg", f"BASE={BASE_IMAGE}", ROOT)


class ComposeSite:
    """A directory with the Compose file and some patients, in which the guide's commands run."""

    def __init__(self, podman, folder, seed):
        self.podman, self.folder, self.project = podman, folder, folder / "site/project"
        self.port, self.container = free_ports(1)[0], f"{folder.name}_node_1"
        folder.mkdir()
        shutil.copy(ROOT / "examples/container/compose.yaml", folder)
        self.start(PREPARE[0].removeprefix("sudo ")).ends()
        patients("binary", seed=seed).to_csv(folder / "data/patients.csv", index=False)

    def start(self, line, given=""):
        line = line.replace("podman-compose run", "podman-compose run -T")  # The tests have no terminal.
        return self.podman.start(["bash", "-c", line], self.folder, given, SWARMP2P_PORT=str(self.port))

    def run_to_end(self, line, given):
        """Wait until a command's container is gone, as a person does before typing the next command."""
        command = self.start(line, given)
        command.process.wait(LIMIT)
        return command

    def describe(self):
        state = self.podman("container", "inspect", "--format", "{{.RestartCount}} {{json .State}}", self.container)
        return f"Restarts and state of {self.container}: {state}{self.podman('logs', self.container)}"

    def wait_for_health(self):
        deadline = time.monotonic() + LIMIT
        while self.start(f"podman healthcheck run {self.container}").process.wait():
            assert time.monotonic() < deadline, self.describe()


def signal_processes(pids, number):
    """Signal a node's processes. Its short-lived children may have exited since they were listed."""
    assert pids
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def test_the_image_builds_with_the_flower_extra(tmp_path_factory):
    with ExitStack() as stack, open_podman(stack, tmp_path_factory.mktemp("flower")) as podman:
        build_image(podman, BUILD[0].replace("--tag", "--build-arg EXTRAS=chain,flower --tag"))
        program = "import flwr, swarmp2p.adapters.flower.learner; print('flwr', flwr.__version__)"
        print(podman("run", "--rm", "--network=none", "--entrypoint=python", "swarmp2p", "-c", program))


def test_the_image_has_no_compiler_and_no_root_user(podman):
    (image,) = json.loads(podman("image", "inspect", "swarmp2p"))
    assert image["Config"]["User"] == "1000:1000"
    assert "health" in json.dumps(image.get("HealthCheck") or image.get("Healthcheck"))
    version = podman("run", "--rm", "swarmp2p", "--version")
    assert "swarmp2p, version" in version
    assert "C extensions" not in version
    podman("run", "--rm", "--entrypoint", "sh", "swarmp2p", "-c", "! command -v gcc && ! test -e /usr/local/go")
    assert "protocol" in podman("run", "--rm", "--entrypoint", "swarmp2p-validator", "swarmp2p", "version")


def test_without_the_settings_the_error_names_the_guide(podman):
    script = "swarmp2p new . --for numpy && swarmp2p run --local-only"
    assert "containers.md" in podman("run", "--rm", "--entrypoint", "sh", "swarmp2p", "-c", script, code=1)


def test_two_members_train(podman, tmp_path):
    north, south = ComposeSite(podman, tmp_path / "north", 0), ComposeSite(podman, tmp_path / "south", 1)
    north.start(FOUND[0]).ends()
    (network,) = json.loads(podman("network", "inspect", "north_default"))
    address = f"{network['subnets'][0]['gateway']}:{north.port}"  # This machine, as the containers see it.
    complete_draft(north.project, rounds=8)
    opened = north.start(FOUND[1].replace("HOST:4001", address))
    (ticket,) = tickets_of(opened, "south")
    accept = JOIN[0].replace("TICKET", f"{ticket} --data /data/patients.csv")
    south.run_to_end(accept, "y\n").until("To start training")

    # While the founder is suspended, the swarm cannot finish, and its blockchain does not answer.
    founder = podman("ps", "--quiet", "--filter", "name=north_node_tmp").strip()
    suspended = [int(pid) for pid in podman("top", founder, "hpid").split() if pid.isdigit()]
    signal_processes(suspended, signal.SIGSTOP)
    south.start(JOIN[1]).ends()
    south.wait_for_health()
    (container,) = json.loads(podman("container", "inspect", south.container))
    assert not container["EffectiveCaps"]
    assert container["HostConfig"]["ReadonlyRootfs"]
    os.kill(container["State"]["Pid"], signal.SIGKILL)  # Podman restarts the node.
    signal_processes(suspended, signal.SIGCONT)

    try:
        opened.until("Saved the best model")
    finally:
        print(south.describe())
    logs = podman.start(
        ["bash", "-c", f"until podman logs {south.container} 2>&1 | grep 'Saved the best'; do sleep 1; done"]
    )
    print(logs.ends())
    assert (north.project / "best_model.safetensors").read_bytes() == (
        south.project / "best_model.safetensors"
    ).read_bytes()
    assert json.loads(podman("container", "inspect", south.container))[0]["RestartCount"] >= 1
    assert "without a sandbox" not in opened.said + podman("logs", south.container)


def test_the_sandbox_tests_pass_inside(podman, tmp_path):
    site = ComposeSite(podman, tmp_path / "sandbox", 0)
    tests = site.folder / "data/checkout"
    subprocess.run(
        [sys.executable, ROOT / "tools/uv", "pip", "install", "--quiet", "--target", tests, "--constraints",
         ROOT / "constraints.txt", "--python-version", "3.13", "--no-deps",
         "pytest", "pytest-trio", "pluggy", "iniconfig", "hypothesis"],
        check=True,
    )  # fmt: skip
    for name in ("docs", "tests", "interop/adapters", "interop/support", "swarmp2p/project/templates"):
        shutil.copytree(ROOT / name, tests / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "conftest.py", "interop/__init__.py", "interop/conftest.py"):
        shutil.copy(ROOT / name, tests / name)
    options = f"-q -rfEs --tb=short --basetemp /site/tests -m 'long or not long' {' '.join(SANDBOX_TESTS)}"
    options += f" -k 'not ({' or '.join(TESTS_THAT_NEED_PYTORCH)})'"
    run = site.start(
        f"podman-compose run --rm --no-deps -w /data/checkout --entrypoint python node -m pytest {options}"
    )
    run.process.wait(3 * LIMIT)
    summary = run.until(r"(?m)^.* in [\d.]+s.*$")[0]
    print(summary)
    assert " passed" in summary, run.said
    assert not any(word in summary for word in ("failed", "error")), run.said
