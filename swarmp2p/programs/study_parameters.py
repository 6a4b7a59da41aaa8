"""The parameters of a study's runs, which the training script reads with `swarmp2p.run_config()`."""

import itertools
import json
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from swarmp2p.common.files import read_toml
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.study_run import STUDY_FILE, StudyRunSettings, find_study_site

VALIDATION_PARAMETER = "validation_site"
MAX_RUNS = 200
MAX_PARAMETER_BYTES = 1 << 15
"""The size limit of one run's parameters as JSON. They reach the training script in an environment variable."""


def expand_parameters(study_toml: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the parameters of each run that a parsed `study.toml` describes.

    The runs are all combinations of the values in `[grid]`, where the last key varies fastest, or the entries of
    `[[runs]]`. Without either, there is one run without parameters.

    Raises:
        ConfigError: If both are present, a value is invalid, or there are too many runs.
    """
    if "grid" in study_toml and "runs" in study_toml:
        raise ConfigError(
            f"{STUDY_FILE} has both [grid] and [[runs]].",
            "Keep [grid] to run all combinations of values, or [[runs]] to list each run.",
        )
    runs = _list_runs(study_toml["runs"]) if "runs" in study_toml else _expand_grid(study_toml.get("grid", {}))
    for run in runs:
        for name, value in run.items():
            if not all(map(_is_json_scalar, value if isinstance(value, list) else [value])):
                raise ConfigError(
                    f"The parameter {name!r} in {STUDY_FILE} has the unsupported value {value!r:.60}.",
                    "Use a string, a finite number, true, false, or a list of these.",
                )
        if re.search("[\ud800-\udfff]", json.dumps(run, ensure_ascii=False)):
            raise ConfigError(f"The parameters of a run in {STUDY_FILE} are not valid Unicode text.")
        if len(json.dumps(run)) > MAX_PARAMETER_BYTES:
            raise ConfigError(
                f"The parameters of a run in {STUDY_FILE} are larger than {MAX_PARAMETER_BYTES:,} bytes.",
                "Move large values into a file in program/, and pass the file's name as the parameter.",
            )
    return runs


def load_script_parameters(folder: Path) -> dict[str, Any]:
    """Return the parameters for the training script of a project directory.

    A study's run has its own, a study's working directory has those of the first run, and other projects have none.
    """
    if (run := StudyRunSettings.load(folder)) is not None:
        return run.params
    if not (folder / STUDY_FILE).exists() or find_study_site(folder) is None:
        return {}
    return expand_parameters(read_toml(folder / STUDY_FILE, f"a {STUDY_FILE}", "Make the file readable."))[0]


def _list_runs(runs: object) -> list[dict[str, Any]]:
    if not isinstance(runs, list) or not runs or not all(isinstance(run, Mapping) for run in runs):
        raise ConfigError(
            f"`runs` in {STUDY_FILE} is not a list of one or more tables.",
            "Start each run with the line [[runs]], followed by its parameters, such as lr = 0.1.",
        )
    _require_allowed_run_count(len(runs))
    return [dict(run) for run in runs]


def _expand_grid(grid: object) -> list[dict[str, Any]]:
    if not isinstance(grid, Mapping):
        raise ConfigError(
            f"`grid` in {STUDY_FILE} is not a table.",
            "Write the line [grid], followed by a list of values for each parameter, such as lr = [0.01, 0.1].",
        )
    for name, values in grid.items():
        if not isinstance(values, list) or not values:
            raise ConfigError(
                f"The parameter {name!r} under [grid] in {STUDY_FILE} is not a list of one or more values.",
                "Put its values in brackets, even if there is only one, as in lr = [0.1].",
            )
    _require_allowed_run_count(math.prod(map(len, grid.values())))
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]


def _require_allowed_run_count(count: int) -> None:
    if count > MAX_RUNS:
        described = f"{count:,}" if count < 10**9 else "over a billion"
        raise ConfigError(
            f"{STUDY_FILE} describes {described} runs, but a study can have at most {MAX_RUNS}.",
            "Remove some values, or split the runs into several studies.",
        )


def _is_json_scalar(value: object) -> bool:
    return math.isfinite(value) if isinstance(value, float) else value is None or isinstance(value, str | int)
