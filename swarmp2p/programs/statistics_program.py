"""The files and swarm settings that identify a program of built-in analyses (docs/guides/results/statistics.md)."""

from collections.abc import Collection, Mapping
from pathlib import Path

from swarmp2p.common.file_names import BEST_MODEL_FILE, DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE

ANALYSIS_FILE = "analysis.toml"
SITE_WARNINGS_FILE = "site_warnings.txt"
"""The file in `results/` with the warnings about this site's own data. It never leaves the site."""
MIN_SITES_FOR_SECURE_AGGREGATION = 3
TOTALS_FILE = "totals.safetensors"
"""The file in a home with the final model of built-in analyses. It has exact counts, so it is not in the project folder."""
OTHER_ANALYSES_HINT = (
    "To run other analyses with these partners, run `swarmp2p serve` at each site, and create a study with "
    "`swarmp2p study new NAME --statistics`."
)

BUILTIN_SCRIPT = """\
# This file starts the analyses in analysis.toml. Do not edit it: the sites recognize it by its exact content.
import swarmp2p

if not hasattr(swarmp2p, "run_statistics"):
    raise RuntimeError("Built-in statistics need a newer release. Run: pip install --upgrade 'swarmp2p[statistics]'")
swarmp2p.run_statistics()
"""
"""The `train.py` of every built-in program. Releases must agree on it byte for byte, so it must never change."""


def is_builtin_statistics(files: Mapping[str, bytes]) -> bool:
    """Return whether a program consists of exactly the built-in script and its two settings files, and so has no code."""
    return (
        files.keys() == {TRAINING_SCRIPT_FILE, ANALYSIS_FILE, DATA_DICTIONARY_FILE}
        and files[TRAINING_SCRIPT_FILE] == BUILTIN_SCRIPT.encode()
    )


def holds_statistics(tensor_names: Collection[str]) -> bool:
    """Return whether a model with these tensors is one of built-in analyses, which all have a plan and a checksum."""
    return "plan" in tensor_names and "check" in tensor_names


def final_model_path(folder: Path, home: Path) -> Path:
    """Return the file to which a project's node writes the model when its swarm stops."""
    return home / TOTALS_FILE if is_statistics_project(folder) else folder / BEST_MODEL_FILE


def find_final_model(folder: Path, home: Path) -> Path:
    """Return where a project's final model is, if it exists. A stored project may have the totals as its best model."""
    return home / TOTALS_FILE if (home / TOTALS_FILE).exists() else folder / BEST_MODEL_FILE


def runs_statistics(files: Mapping[str, bytes]) -> bool:
    """Return whether a program starts the built-in analyses. It may also contain code of its own."""
    return ANALYSIS_FILE in files and b"run_statistics(" in files.get(TRAINING_SCRIPT_FILE, b"")


def is_statistics_project(folder: Path) -> bool:
    """Return whether the program in a project directory starts the built-in analyses."""
    paths = [folder / TRAINING_SCRIPT_DIR / name for name in (ANALYSIS_FILE, TRAINING_SCRIPT_FILE)]
    return all(map(Path.is_file, paths)) and runs_statistics({path.name: path.read_bytes() for path in paths})


def statistics_merge_rule(sites: int) -> str:
    """Return the aggregation rule with which `sites` sites add their sums."""
    return "weighted_mean;wire=masked;top=1" if sites >= MIN_SITES_FOR_SECURE_AGGREGATION else "weighted_mean"
