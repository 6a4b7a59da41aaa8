"""The wheel, the source distribution and a Git URL each install and run outside the checkout."""

import json
import re
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from interop.manual.packages_support import CHECKOUT, CONSTRAINTS, UV, done, follow_readme, run
from swarmp2p import __version__
from tests.long_runs import long_cases
from tools.pythons import find_python

pytestmark = pytest.mark.packaging

OWN_CASE = f"wheel-{sys.version_info.major}.{sys.version_info.minor}"
CASES = {f"{kind}-{python}" for kind in ("wheel", "sdist", "git") for python in ("3.13", "3.15")}


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the source distribution and the wheel."""
    folder = tmp_path_factory.mktemp("built")
    build = run(*UV, "build", "--out-dir", folder, CHECKOUT, folder=folder)
    assert build.returncode == 0, build.stderr
    assert not re.findall(r"(?im)^.*warning:.*$", build.stdout + build.stderr)
    return folder


@pytest.fixture(scope="module", params=[OWN_CASE, *long_cases(sorted(CASES - {OWN_CASE}))])
def installed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` directory of a new virtual environment that has the package and its `demo` extra."""
    kind, python = request.param.split("-")
    folder = tmp_path_factory.mktemp(kind)
    programs = folder / "environment" / "bin"
    done(*UV, "venv", "--quiet", "--seed", "--python", find_python(python), programs.parent, folder=folder)
    if kind == "git":
        source = f"swarmp2p[demo] @ git+file://{CHECKOUT}"
    elif kind == "sdist":
        (archive,) = request.getfixturevalue("built").glob("*.tar.gz")
        source = f"swarmp2p[demo] @ {archive}"
    else:
        (wheel,) = request.getfixturevalue("built").glob("*.whl")
        source = str(wheel)
    install = ("pip", "install", "--quiet", "--constraints", CONSTRAINTS, "--python", programs / "python")
    # The build of coincurve needs the settings in pyproject.toml. uv applies those for cffi only if it installs cffi too.
    done(*UV, *install, "coincurve", "cffi", folder=CHECKOUT)
    # The README passes the override. Without it, the hint for a missing extra uses pip, which one case has to test.
    overrides = () if request.param == OWN_CASE else ("--overrides", CHECKOUT / "swarmp2p" / "overrides.txt")
    # The guide compiles all bytecode. That takes longer than the test, so the case in CI compiles only what it imports.
    bytecode = () if request.param == OWN_CASE else ("--compile-bytecode",)
    done(*UV, *install, *bytecode, *overrides, source, "uv", folder=folder)
    if kind == "wheel":  # without the extra: the command says how to get it
        refused = run(programs / "swarmp2p", "demo", folder=folder)
        assert refused.returncode == 1
        advice = re.search("Install with: (.*)", refused.stderr)
        assert advice is not None, refused.stderr
        done("env", "PIP_COMPILE=0", "sh", "-c", advice[1], folder=folder)
        compile_script_imports(programs, folder)
    return programs


def compile_script_imports(programs: Path, folder: Path) -> None:
    """Run the README's script without the sandbox, in which each member would compile scikit-learn again."""
    done(programs / "swarmp2p", "new", "trial", "--for", "sklearn", folder=folder)
    done(programs / "swarmp2p", "simulate", "--members", "1", "--rounds", "1", "--no-sandbox", folder=folder / "trial")


def test_source_distribution_has_no_tests(built: Path) -> None:
    (source,) = built.glob("*.tar.gz")
    with tarfile.open(source) as archive:
        top = {name.split("/")[1] for name in archive.getnames() if "/" in name}
    assert {"swarmp2p", "LICENSE", "README.md", "CHANGELOG.md", "constraints.txt"} <= top
    assert not top & {"tests", "interop", "conftest.py"}


def test_wheel_has_every_file_of_the_package_and_the_c_extensions(built: Path) -> None:
    (wheel,) = built.glob(f"swarmp2p-{__version__}-cp313-abi3-*.whl")
    sources = done("git", "ls-files", "--cached", "--others", "--exclude-standard", "swarmp2p", folder=CHECKOUT).split()
    extensions = [name.removesuffix(".c") + ".abi3.so" for name in sources if name.endswith(".c")]
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == {*sources, *extensions}


@pytest.mark.long
def test_demo_runs_from_the_installed_package(installed: Path, tmp_path: Path) -> None:
    done(installed / "swarmp2p", "demo", "--rounds", "3", "--swarm-only", "--json", "result.json", folder=tmp_path)
    result = json.loads((tmp_path / "result.json").read_text())
    assert result["rounds"] == 3
    assert {*result["head"].values()} == {result["contract_head"]}


def test_readme_commands_run_from_the_installed_package(installed: Path, tmp_path: Path) -> None:
    follow_readme(installed, tmp_path)
