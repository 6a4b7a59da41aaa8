"""Reads the recipe of an NVIDIA FLARE job, and refuses everything in it that a swarm cannot do."""

import re
import runpy
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import patch

import numpy as np
from numpy.typing import NDArray
from nvflare.app_common.app_constant import AlgorithmConstants
from nvflare.app_common.np.constants import NPConstants
from nvflare.app_common.widgets.streaming import AnalyticsReceiver
from nvflare.fuel.utils.class_utils import instantiate_class
from nvflare.job_config.api import FedJob
from nvflare.recipe.spec import Recipe

from swarmp2p import ConfigError
from swarmp2p.adapters.migration.arrays import Arrays
from swarmp2p.adapters.migration.settings import Aggregation

USES_TORCH_BY_RECIPE = {
    "nvflare.app_common.np.recipes.fedavg.NumpyFedAvgRecipe": False,
    "nvflare.app_opt.pt.recipes.fedavg.FedAvgRecipe": True,
    "nvflare.app_opt.pt.recipes.fedprox.FedProxRecipe": True,
}
SUPPORTED_RECIPES_HINT = "Use FedAvgRecipe or FedProxRecipe from nvflare.app_opt.pt.recipes, or NumpyFedAvgRecipe."
HINT_BY_UNSUPPORTED_ARGUMENT = {
    "aggregator": "Remove it. A swarm runs only the built-in weighted mean.",
    "aggregation_weights": "Remove it, and report each site's weight as NUM_STEPS_CURRENT_ROUND.",
    "exclude_vars": "Remove it, and leave those tensors out of the model that the job exchanges.",
    "initial_ckpt": "Load the checkpoint into the model in the job script instead.",
    "model_persistor": "Pass the initial model as `model` instead.",
    "per_site_config": "Remove it, and let the client script read each site's settings from data/.",
    "stop_cond": "Remove it, and set metric.target in draft.toml instead.",
    "patience": "Remove it, and set rounds.patience in draft.toml instead.",
}
PASSIVE_COMPONENTS = frozenset({
    "ConvertToFedEvent", "IntimeModelSelector", "JobLogReceiver", "JobLogStreamer", "MetricsArtifactWriter",
    "NPModelPersistor", "PTFileModelLocator", "PTFileModelPersistor", "ValidationJsonGenerator",
})  # fmt: skip
"""The components of NVIDIA FLARE that only store or report, and so do not change the training."""


@dataclass(frozen=True, slots=True)
class JobPlan:
    """The parts of a recipe that a member needs. `meta` is the metadata that the client receives with each model."""

    name: str
    aggregation: Aggregation
    rounds: int
    script: Path
    arguments: Sequence[str]
    initial_model: Arrays
    uses_torch: bool
    meta: Mapping[str, Any]
    metric: str | None
    maximize: bool
    notes: tuple[str, ...]
    sends_differences: bool = False
    """Whether the Client API turns models into differences, so that a script may leave out tensors."""


class _RecipeFound(BaseException):
    """A signal that ends the job script once it executes its recipe. The script's error handlers do not catch it."""


def read_job(job: Path, arguments: Sequence[str], *, ignore_sampling: bool) -> JobPlan:
    """Run a job script until it executes its recipe, and return the recipe's settings. No job is started.

    Raises:
        ConfigError: If the script executes no recipe, or the recipe needs something that a swarm cannot do.
    """

    def stop(recipe: Any, env: Any = None, *args: Any, **kwargs: Any) -> NoReturn:
        raise _RecipeFound(recipe, env, any([*args, *kwargs.values()]))

    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise ConfigError(f"{job.name} does not execute a recipe, so its workflow is unknown.", SUPPORTED_RECIPES_HINT)

    try:
        with (
            patch.multiple(Recipe, execute=stop, run=stop),
            patch.multiple(FedJob, simulator_run=refuse, export_job=refuse),
            patch.object(sys, "argv", [str(job), *arguments]),
        ):
            runpy.run_path(str(job), run_name="__main__")
    except _RecipeFound as found:
        recipe, env, has_execution_parameters = found.args
    else:
        refuse()
    name = type(recipe).__name__
    uses_torch = USES_TORCH_BY_RECIPE.get(f"{type(recipe).__module__}.{name}")
    if uses_torch is None:
        raise ConfigError(f"A swarm cannot run the recipe {name} of {type(recipe).__module__}.", SUPPORTED_RECIPES_HINT)
    if has_execution_parameters:
        raise ConfigError("A swarm cannot honor server_exec_params or client_exec_params.", "Remove them.")
    _check_arguments(recipe)
    if getattr(env, "num_clients", 0) > recipe.min_clients and not ignore_sampling:
        raise ConfigError(
            f"The job samples min_clients={recipe.min_clients} of {env.num_clients} clients, but in a swarm, all "
            f"members that are online take part in each round.",
            "To accept that, pass --ignore-sampling to `swarmp2p new`, or ignore_sampling=True in program/train.py.",
        )
    notes = _check_components(recipe)
    script = job.parent / recipe.train_script
    if not script.is_file() or (Path(recipe.train_script).is_absolute() and not script.is_relative_to(job.parent)):
        raise ConfigError(
            f"The client script {recipe.train_script} is not in the directory of {job.name}.",
            "Move it there, and name it by a relative path.",
        )
    mu = getattr(recipe, "fedprox_mu", None)
    return JobPlan(
        name=recipe.name,
        aggregation=Aggregation(f"NVIDIA FLARE's {name}"),
        rounds=recipe.num_rounds,
        script=script,
        arguments=_split_train_arguments(recipe.train_args),
        initial_model=_read_initial_model(recipe.model, uses_torch),
        uses_torch=uses_torch,
        meta={} if mu is None else {AlgorithmConstants.FEDPROX_MU: mu},
        metric=recipe.key_metric or None,
        maximize=recipe.key_metric_mode != "min",
        notes=notes,
        sends_differences=recipe.params_transfer_type == "DIFF",
    )


def _split_train_arguments(text: str) -> list[str]:
    for name in re.findall(r"(?<!{){([A-Za-z_][\w:]*)}", text):
        if name not in ("SITE_NAME", "JOB_ID"):
            raise ConfigError(
                f"A swarm cannot fill in the placeholder {{{name}}} in train_args.",
                "Use only {SITE_NAME} and {JOB_ID}, and name files by relative paths.",
            )
    return shlex.split(text)


def _check_arguments(recipe: Any) -> None:
    name = type(recipe).__name__
    for argument, hint in HINT_BY_UNSUPPORTED_ARGUMENT.items():
        if getattr(recipe, argument) is not None:
            raise ConfigError(f"A swarm cannot honor the argument {argument} of {name}.", hint)
    if recipe.launch_external_process and (recipe.command != "python3 -u" or not recipe.launch_once):
        raise ConfigError(
            f"A swarm cannot honor the arguments command and launch_once of {name}.",
            "Remove them. The client script runs once, in the member's own Python process.",
        )


def _check_components(recipe: Any) -> tuple[str, ...]:
    """Refuse whatever the job script has added to the recipe, and return notes on the additions that are harmless."""
    recipe._ensure_client_apps_prepared()
    notes = {}
    for app in recipe._job._deploy_map.values():
        config = app.app_config
        added = [item for _, filters in (*config.task_data_filters, *config.task_result_filters) for item in filters]
        added += [workflow.controller for workflow in getattr(config, "workflows", [])[1:]]
        added += [entry.executor for entry in getattr(config, "executors", [])[1:]]
        for component in config.components.values():
            kind = type(component)
            if isinstance(component, AnalyticsReceiver):
                notes[kind] = f"{kind.__name__} does not run. Each member logs its metrics to results/metrics.jsonl."
            elif not (kind.__module__.startswith("nvflare.") and kind.__name__ in PASSIVE_COMPONENTS):
                added.append(component)
        if added:
            raise ConfigError(
                f"The job adds {type(added[0]).__name__} to its recipe, which a swarm cannot run.",
                "Remove the job's filters, further workflows and custom components.",
            )
    return tuple(notes.values())


def _read_initial_model(model: Any, uses_torch: bool) -> Arrays:
    if not uses_torch:
        return {NPConstants.NUMPY_KEY: np.array(model, np.float32)}
    if isinstance(model, dict):
        model = instantiate_class(model["path"], model.get("args", {}))
    return {name: to_numpy(value) for name, value in model.state_dict().items()}


def to_numpy(value: Any) -> NDArray[Any]:
    """Copy an array or a PyTorch tensor to a NumPy array. NumPy has no bfloat16, so such a tensor becomes float32."""
    if hasattr(value, "detach"):
        value = value.detach().cpu()
        value = (value.float() if str(value.dtype) == "torch.bfloat16" else value).numpy()
    return np.array(value)
