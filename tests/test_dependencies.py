"""pyproject.toml declares what the package imports, and nothing else: deptry compares them (deptry.com)."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

EXTRAS = {
    "torch": "swarmp2p/adapters/torch",
    "privacy": "swarmp2p/(adapters/torch_dp|ml/privacy/epsilon).py",
    "pretrained": "swarmp2p/sandbox/pretrained_download.py",
    "monai": "swarmp2p/project/templates/(train|predict)_monai.py",
    "transformers": "swarmp2p/(adapters/transformers|ml/pretrained_saving).py",
    "lightning": "swarmp2p/adapters/lightning.py",
    "onnx": "swarmp2p/adapters/onnx.py",
    "keras": "swarmp2p/adapters/keras",
    "inference": "swarmp2p/apps/private_inference/(mpc_arithmetic|worker).py",
    "jax": "swarmp2p/adapters/jax",
    "flower": "swarmp2p/adapters/flower/",
    "nvflare": "swarmp2p/adapters/nvflare/",
    "sklearn": "swarmp2p/(adapters/(sklearn|boosting|boosted_model)|ml/boosting/trees|simulation/standard_models)",
    "xgboost": "swarmp2p/adapters/xgboost",
    "gpus": "swarmp2p/simulation/(gpu_workers|remote_members|worker).py",
    "ray": "swarmp2p/simulation/ray_workers.py",
    "chain": "swarmp2p/control/devchain/embedded/",
    "demo": "swarmp2p/apps/demo/",
    "plot": "swarmp2p/ml/plots.py",
    "report": "swarmp2p/reporting/html_report.py",
    "tables": "swarmp2p/(tables/|adapters/table_encoding|project/table_baselines)",
    "formats": "swarmp2p/tables/(parquet|readstat_files).py",
    "statistics": "swarmp2p/statistics/(analyses|report)/",
}
"""The part of the package that each extra is for. No other part may import the extra's dependencies."""


def deptry(*options: str) -> None:
    command = [sys.executable, "-m", "deptry", "swarmp2p", "--no-ansi", *options]
    command += ["--known-first-party", "compression"]  # This package is in the standard library from Python 3.14 on.
    command += ["--package-module-name-map", "backports.zstd=backports"]  # It is installed only on Python 3.13.
    found = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stderr


def test_declared_dependencies_match_the_imports() -> None:
    imported_by_others = "DEP002=onnx|onnxscript|onnxruntime|accelerate|peft|py-ecc"  # PyTorch
    in_a_project = "DEP001=train"  # The MONAI template's predict.py imports the train.py beside it.
    deptry("--optional-dependencies-dev-groups", "dev", "--per-rule-ignores", f"{imported_by_others},{in_a_project}")


def test_optional_dependencies_are_imported_only_by_their_own_modules() -> None:
    """The extras are passed to deptry as development dependencies, which a package must not import."""
    deptry(
        "--optional-dependencies-dev-groups", ",".join(["dev", *EXTRAS]),
        "--extend-exclude", "|".join([*EXTRAS.values(), "swarmp2p/project/templates/"]),
        "--ignore", "DEP002",
    )  # fmt: skip


def test_the_table_of_rounds_needs_no_matplotlib() -> None:
    imports = "import sys; sys.modules['matplotlib'] = None; "
    imports += "import swarmp2p.cli.inspection, swarmp2p.reporting.rounds_table"
    subprocess.run([sys.executable, "-c", imports], check=True)
