"""swarmp2p works with the oldest versions of its direct dependencies that pyproject.toml allows.

Each framework gets its own environment, because one extra can raise the lowest version that another one installs. The
extras `ray`, `flower` and `nvflare` are absent, because their own acceptance targets install their lowest versions.
"""

import shutil

import pytest

from interop.manual.packages_support import CHECKOUT, UV, done, follow_readme
from swarmp2p.sandbox.pretrained_models import MODEL_LIST_FILE
from tools.pythons import find_python

pytestmark = pytest.mark.packaging

TEST_TOOLS = ("pytest", "pytest-trio", "hypothesis", "openpyxl", "psutil", "statsmodels")
TESTS = (
    "tests/ml/tabular",
    "tests/dataplane/network/test_host.py",
    "tests/statistics",
    "tests/ml/test_metrics.py",
    "tests/ml/test_detailed_results.py",
    "tests/adapters/test_sklearn.py",
)


@pytest.fixture
def install_lowest(tmp_path):
    """A function that installs the checkout with extras, and returns the directory of the environment's programs."""
    programs = tmp_path / "environment" / "bin"

    def install(*extras):
        pins, python = tmp_path / "lowest.txt", f"--python={programs / 'python'}"
        done(*UV, "venv", "--quiet", "--python", find_python("3.13"), programs.parent, folder=tmp_path)
        options = "--resolution=lowest-direct", "--no-annotate", *(f"--extra={extra}" for extra in extras)
        print(done(*UV, "pip", "compile", python, "pyproject.toml", *options, "--output-file", pins, folder=CHECKOUT))
        done(*UV, "pip", "install", python, "--requirements", pins, ".", *TEST_TOOLS, folder=CHECKOUT)
        return programs

    yield install
    shutil.rmtree(programs.parent, ignore_errors=True)  # An environment with PyTorch takes gigabytes.


def run_tests(programs, *paths):
    # Old packages use deprecated names of the newer packages that they depend on.
    print(done(programs / "python", "-m", "pytest", "-q", "-Wignore::DeprecationWarning", *paths, folder=CHECKOUT))


def test_readme_and_unit_tests_pass_with_the_oldest_dependencies(install_lowest, tmp_path):
    programs = install_lowest("demo", "statistics", "formats")
    (tmp_path / "reader").mkdir()
    follow_readme(programs, tmp_path / "reader")
    done(programs / "swarmp2p", "report", "--offline", folder=tmp_path / "reader" / "heart")
    run_tests(programs, *TESTS)


@pytest.mark.parametrize("framework", ["torch", "lightning", "transformers", "keras", "monai"])
def test_a_template_trains(framework, install_lowest, tmp_path):
    command = install_lowest("demo", "torch", framework) / "swarmp2p"
    done(command, "new", "project", "--for", framework, folder=tmp_path)
    done(command, "simulate", "--members", "2", "--rounds", "2", folder=tmp_path / "project")


@pytest.mark.parametrize(
    ("extras", "path"),
    [
        ("privacy,lightning", "tests/adapters/test_torch_dp.py"),
        ("onnx", "tests/adapters/test_onnx.py"),
        ("xgboost", "tests/adapters/test_xgboost.py"),
        ("jax", "tests/adapters/test_jax.py"),
        ("gpus,torch", "tests/simulation/test_workers.py"),
    ],
)
def test_an_extra_passes_its_tests(extras, path, install_lowest):
    run_tests(install_lowest("demo", *extras.split(",")), path)


def test_a_pretrained_model_is_listed(install_lowest, tmp_path):
    command = install_lowest("demo", "pretrained") / "swarmp2p"
    done(command, "new", "project", "--for", "numpy", folder=tmp_path)
    done(command, "pretrained", "add", "timm/resnet18.a1_in1k", folder=tmp_path / "project")
    assert "model.safetensors" in (tmp_path / "project" / "program" / MODEL_LIST_FILE).read_text()
