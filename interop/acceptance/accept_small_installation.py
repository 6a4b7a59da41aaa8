"""swarmp2p-device installs, checks in and stays small on each Python: `make accept-small-installation`."""

import json
import os
import shutil
import statistics
import subprocess
import sys
from zlib import crc32

import numpy as np
import pytest

from examples.node.learner import MachineState
from examples.node.simulate_readings import CSV_HEADER, readings
from interop.manual.packages_support import CHECKOUT, ENVIRONMENT, UV, done, run
from swarmp2p import Gateway, __version__
from swarmp2p.device.differences import encode_difference
from tests.device.support import found_gateway
from tools.pythons import find_python

PYTHON_VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
ELEMENTS = 30_000
"""The floats in a model of 120 kB."""
MAX_MEMORY_BYTES = 60 * 10**6
MEASURED_CHECK_INS = 5
DEVICE = f"""
import json, pathlib, re, sys, time
import numpy as np
import swarmp2p

class Learner:
    weight = 20
    weights = {{"w": np.zeros({ELEMENTS}, np.float32)}}

    def train(self, interval):
        self.weights["w"] += np.linspace(-1, 1, {ELEMENTS}, dtype=np.float32)

    def evaluate(self):
        return None

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = weights

check_in = swarmp2p.check_in
start = time.process_time()
assert check_in(sys.argv[1], home="state", learner=Learner()).has_uploaded
kibibytes = re.search(r"VmHWM:\\s*(\\d+)", pathlib.Path("/proc/self/status").read_text())[1]
print(json.dumps([1024 * int(kibibytes), time.process_time(), time.process_time() - start]))
"""
ENCODER = """
import numpy as np
from swarmp2p.device.differences import encode_difference
print(encode_difference(*np.load("vectors.npy")).hex())
"""
LOCATION = "import swarmp2p; print(swarmp2p.__file__)"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """The wheel, which is built from the source distribution, so that this is tested too."""
    folder = tmp_path_factory.mktemp("dist")
    done(*UV, "build", "--out-dir", folder, CHECKOUT / "device", folder=folder)
    return folder / f"swarmp2p_device-{__version__}-py3-none-any.whl"


@pytest.fixture(scope="module")
def founder(tmp_path_factory):
    with found_gateway(tmp_path_factory.mktemp("gateway"), Gateway({"w": np.zeros(ELEMENTS, np.float32)})) as peer:
        yield peer


def create_environment(folder, version, *requirements):
    """Return the directory of a new environment's programs. Dependencies must have wheels, so nothing is compiled."""
    done(*UV, "venv", "--no-project", "--python", find_python(version), "environment", folder=folder)
    programs = folder / "environment/bin"
    options = "--compile-bytecode", "--link-mode=copy", "--only-binary=numpy,safetensors,cryptography,cffi"
    pip(programs, "install", *options, *requirements)
    return programs


def pip(programs, *arguments):
    return done(*UV, "pip", *arguments, "--python", programs / "python", folder=programs.parent)


def count_bytes(*paths):
    return sum(file.stat().st_size for path in paths for file in (path, *path.rglob("*")) if file.is_file())


def evict_libraries(folder):
    """Drop them from the page cache, as a reboot does. Linux maps a file that was just written in units of up to 2 MB."""
    for path in folder.rglob("*.so*"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def check_in(programs, founder, folder):
    """Return the peak memory, the CPU time of the process, and that of the call alone."""
    command = programs / "python", "-c", DEVICE, founder.device_ticket(f"device-{crc32(bytes(folder))}")
    # A thread for each core would make the figures depend on the machine.
    output = subprocess.check_output(command, cwd=folder, env=ENVIRONMENT | {"OMP_NUM_THREADS": "1"})
    return json.loads(output)


@pytest.mark.parametrize("version", PYTHON_VERSIONS)
def test_a_device_checks_in_within_its_memory(version, wheel, founder, tmp_path):
    programs = create_environment(tmp_path, version, wheel)
    installed = {package["name"] for package in json.loads(pip(programs, "list", "--format=json"))}
    assert installed - {"cffi", "pycparser"} == {"swarmp2p-device", "numpy", "safetensors", "cryptography"}

    (packages,) = tmp_path.glob("environment/lib/*/site-packages")
    first_memory, _, _ = check_in(programs, founder, tmp_path)
    evict_libraries(packages)
    runs = [check_in(programs, founder, tmp_path) for _ in range(MEASURED_CHECK_INS)]
    memory, process, call = zip(*runs, strict=True)
    print(
        f"Python {version}: {max(memory) / 1e6:.1f} MB of memory, or {first_memory / 1e6:.1f} MB right after installing. "
        f"{statistics.median(process):.2f} s of CPU time, of which {statistics.median(call):.3f} s in check_in. "
        f"{count_bytes(packages) / 1e6:.0f} MB installed, of which swarmp2p-device has "
        f"{count_bytes(*packages.glob('swarmp2p*')) / 1e6:.2f} MB."
    )
    assert max(memory) <= MAX_MEMORY_BYTES

    rng = np.random.default_rng(0)
    vectors = (rng.normal(size=(2, ELEMENTS)) * 10 ** rng.uniform(-8, 2, ELEMENTS)).astype(np.float32)
    np.save(tmp_path / "vectors.npy", vectors)
    assert done(programs / "python", "-c", ENCODER, folder=tmp_path).strip() == encode_difference(*vectors).hex()

    for code in ("from swarmp2p import SwarmPeer", "import swarmp2p.adapters.torch", "swarmp2p.simulate"):
        error = run(programs / "python", "-c", f"import swarmp2p; {code}", folder=tmp_path).stderr
        assert "needs the full package swarmp2p" in error.splitlines()[-1], error
    usable = "import inspect, swarmp2p; print(*dict(inspect.getmembers(swarmp2p)))"
    assert {"check_in", "CheckIn", "SwarmError"} <= {*done(programs / "python", "-c", usable, folder=tmp_path).split()}


def test_the_example_nodes_learner_runs_by_command_with_the_oldest_dependencies(wheel, tmp_path):
    oldest = "numpy==2.1.0", "safetensors==0.5.0", "cryptography==49.0.0"
    programs = create_environment(tmp_path, PYTHON_VERSIONS[0], wheel, *oldest)
    for name in ("learner.py", "readings_file.py"):
        shutil.copy(CHECKOUT / "examples/node" / name, tmp_path)
    (tmp_path / "readings.csv").write_text("\n".join([CSV_HEADER, *readings(0), ""]))
    gateway = Gateway(MachineState(tmp_path / "readings.csv").get_weights())
    with found_gateway(tmp_path / "gateway", gateway) as founder:
        (tmp_path / "ticket").write_text(founder.device_ticket("kiosk"))
        arguments = "run", "learner:MachineState", "--ticket=ticket", "--home=state", "--once"
        assert "uploaded the difference" in done(programs / "swarmp2p", *arguments, folder=tmp_path)
    assert run(programs / "python", "-m", "swarmp2p", *arguments, folder=tmp_path).returncode == 75


@pytest.mark.parametrize("source", ["checkout", "git"])
def test_pip_installs_from_the_source(source, founder, tmp_path):
    done(find_python(PYTHON_VERSIONS[1]), "-m", "venv", "environment", folder=tmp_path)
    programs = tmp_path / "environment/bin"
    url = f"git+file://localhost{CHECKOUT}#subdirectory=device" if source == "git" else (CHECKOUT / "device").as_uri()
    unpinned = "env", "-u", "PIP_CONSTRAINT"  # The pins are for the tests' Python.
    done(*unpinned, programs / "pip", "install", "--no-compile", f"swarmp2p-device @ {url}", folder=tmp_path)
    check_in(programs, founder, tmp_path)


def test_a_full_installation_in_the_same_environment_stays_in_use(wheel, tmp_path):
    programs = create_environment(tmp_path, "{}.{}".format(*sys.version_info), wheel)
    (packages,) = tmp_path.glob("environment/lib/*/site-packages")
    small = {path.relative_to(packages).parts[0] for path in packages.glob("swarmp2p*")}
    assert "swarmp2p" not in small

    def expect_full_package(location):
        assert done(programs / "python", "-c", LOCATION, folder=tmp_path).strip() == str(location / "__init__.py")
        for command in ((programs / "swarmp2p",), (programs / "python", "-m", "swarmp2p")):
            assert "simulate" in done(*command, "--help", folder=tmp_path)

    # The tests' own environment has the full package's dependencies, and the checkout as an editable installation.
    own_packages = os.path.dirname(os.path.dirname(np.__file__))
    (packages / "tests.pth").write_text(f"import site; site.addsitedir({own_packages!r})\n")
    expect_full_package(CHECKOUT / "swarmp2p")

    done(*UV, "build", "--out-dir", tmp_path, CHECKOUT, folder=tmp_path)
    pip(programs, "install", "--no-deps", *tmp_path.glob("swarmp2p-*.whl"))
    files = {path: path.read_bytes() for path in packages.glob("swarmp2p/**/*.py")}
    pip(programs, "install", "--no-deps", "--reinstall", wheel)
    expect_full_package(packages / "swarmp2p")
    pip(programs, "uninstall", "swarmp2p-device")
    assert files == {path: path.read_bytes() for path in packages.glob("swarmp2p/**/*.py")} != {}
    assert "simulate" in done(programs / "python", "-m", "swarmp2p", "--help", folder=tmp_path)
