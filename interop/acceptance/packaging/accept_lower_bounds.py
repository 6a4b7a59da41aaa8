"""swarmp2p works with the oldest versions of its direct dependencies that pyproject.toml allows.

Each framework gets its own environment, because one extra can raise the lowest version that another one installs.
"""

import shutil

import pytest

from interop.manual.test_packages import CHECKOUT, UV, done, follow_readme
from interop.support.pythons import find_python

TEST_TOOLS = ("pytest", "pytest-trio", "hypothesis", "openpyxl", "psutil", "statsmodels")
TESTS = ("tests/ml/tabular", "tests/dataplane/network/test_host.py", "tests/statistics/test_released_model.py")


@pytest.fixture
def install_lowest(tmp_path):
    """A function that installs the checkout with extras, and returns the directory of the environment's programs."""
    programs = tmp_path / "environment" / "bin"

    def install(*extras):
        pins, python = tmp_path / "lowest.txt", f"--python={programs / 'python'}"
        done(*UV, "venv", "--quiet", "--python", find_python("3.11"), programs.parent, folder=tmp_path)
        options = "--resolution=lowest-direct", "--no-annotate", *(f"--extra={extra}" for extra in extras)
        print(done(*UV, "pip", "compile", python, "pyproject.toml", *options, "--output-file", pins, folder=CHECKOUT))
        done(*UV, "pip", "install", python, "--requirements", pins, ".", *TEST_TOOLS, folder=CHECKOUT)
        return programs

    yield install
    shutil.rmtree(programs.parent, ignore_errors=True)  # An environment with PyTorch takes gigabytes.


def test_the_readme_and_the_unit_tests(install_lowest, tmp_path):
    programs = install_lowest("demo", "statistics")
    (tmp_path / "reader").mkdir()
    follow_readme(programs, tmp_path / "reader")
    done(programs / "swarmp2p", "report", "--offline", folder=tmp_path / "reader" / "heart")
    # Old packages use deprecated names of the newer packages that they depend on.
    done(programs / "python", "-m", "pytest", "-q", "-Wignore::DeprecationWarning", *TESTS, folder=CHECKOUT)


@pytest.mark.parametrize("framework", ["torch", "lightning", "transformers", "keras", "monai"])
def test_a_template_trains(framework, install_lowest, tmp_path):
    command = install_lowest("demo", "torch", framework) / "swarmp2p"
    done(command, "new", "project", "--for", framework, folder=tmp_path)
    done(command, "simulate", "--members", "2", "--rounds", "2", folder=tmp_path / "project")
