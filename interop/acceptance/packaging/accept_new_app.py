"""A new app installs swarmp2p with the lines of the installation guide, and runs the README's Python example."""

import re
import shlex
import subprocess
from contextlib import ExitStack

import pytest
import tomlkit

from interop.acceptance.embedding.hosts import firewalled_sites
from interop.manual.packages_support import CHECKOUT, CONSTRAINTS, ENVIRONMENT, OURS, UV, done
from tests.reader.blocks import blocks_of
from tools.pythons import find_python

pytestmark = pytest.mark.packaging

_, UV_SETTINGS, UV_ADD, _, _, WITH_PIP, *_ = (block.body for block in blocks_of(CHECKOUT / "docs/install.md"))
_, PIP_INSTALL = WITH_PIP.splitlines()  # The first line installs system packages.
(EXAMPLE,) = (block.body for block in blocks_of(CHECKOUT / "README.md") if block.language == "python")
APP_DEPENDENCIES = "--quiet", "--constraints", CONSTRAINTS, "torch", "scikit-learn"
"""What the example imports besides swarmp2p. The versions of the development environment need no second download."""


@pytest.fixture(scope="module", params=["wheel", "git"])
def source(request, tmp_path_factory):
    if request.param == "git":
        return f"git+file://localhost{CHECKOUT}"  # pip 23 refuses a Git URL without a host.
    folder = tmp_path_factory.mktemp("built")
    done(*UV, "build", "--out-dir", folder, CHECKOUT, folder=folder)
    (wheel,) = folder.glob("*.whl")
    return wheel.as_uri()


def run_line(line, app, **variables):
    """Run a line of the guide in a shell that has none of the project's constraints."""
    environment = {name: value for name, value in ENVIRONMENT.items() if name != "PIP_CONSTRAINT"} | variables
    subprocess.run(["bash", "-ec", line], cwd=app, env=environment, check=True)


def install_with_uv(app, source, python="3.15", **variables):
    done(*UV, "init", "--python", find_python(python), "--vcs", "none", folder=app)
    project = tomlkit.parse((app / "pyproject.toml").read_text())
    for name, settings in tomlkit.parse(UV_SETTINGS).items():
        project.setdefault(name, {}).update(settings)
    (app / "pyproject.toml").write_text(tomlkit.dumps(project))
    uv_with_index_of_pip = f'uv() {{ {shlex.join(map(str, UV))} "$@"; }}\n'
    variables["UV_PYTHON"] = find_python(python)
    run_line(uv_with_index_of_pip + UV_ADD.replace("SOURCE", source), app, **variables)
    assert re.search(r'name = "fastecdsa"\nversion = "4\.', (app / "uv.lock").read_text())
    done(*UV, "add", *APP_DEPENDENCIES, folder=app)


def install_without_a_compiler(app, source):
    install_with_uv(app, source, "3.13", CC="false")


def install_with_pip(app, source):
    done(*UV, "venv", "--seed", "--python", find_python("3.13"), folder=app)
    run_line(". .venv/bin/activate\n" + PIP_INSTALL.replace("SOURCE", source), app)
    done(".venv/bin/pip", "check", folder=app)
    done(*UV, "pip", "install", "--python", ".venv/bin/python", *APP_DEPENDENCIES, folder=app)


@pytest.mark.parametrize("install", [install_with_uv, install_without_a_compiler, install_with_pip])
def test_a_new_app_runs_the_readme_example(install, source, tmp_path):
    (app := tmp_path / "app").mkdir()
    install(app, source)
    (script := app / "digits.py").write_text(EXAMPLE)
    with ExitStack() as stack:
        sites, _ = firewalled_sites(stack, tmp_path, "012", open_ports="0", python=app / ".venv/bin/python")
        for site in sites.values():
            site.variables = {name: value for name, value in site.variables.items() if name not in OURS}
        assert str(app) in sites["0"]("python", "-c", "import swarmp2p; print(swarmp2p.__file__)")
        founder = sites["0"].start("python", script, 0)
        tickets = founder.until(r"(swarm-\w+)\n(swarm-\w+)\n").groups()
        members = [
            sites[name].start("python", script, name, ticket) for name, ticket in zip("12", tickets, strict=True)
        ]
        outputs = [process.ends() for process in (founder, *members)]
    results = [re.search(r"model (baf\w+), accuracy (\S+)", output).groups() for output in outputs]
    assert len({cid for cid, _ in results}) == 1
    assert min(float(accuracy) for _, accuracy in results) > 0.85
