"""The entry points that run and inspect an NVIDIA FLARE job."""

import shlex
import sys
from contextlib import chdir
from pathlib import Path

from swarmp2p import ConfigError, run_config, run_learner
from swarmp2p.adapters.migration.settings import AppDescription, require_tested_version
from swarmp2p.adapters.migration.site_files import NODE_CONFIG_FILE, enter_project, read_node_config

TESTED_NVFLARE_VERSIONS = (2, 9), (2, 9)


def run_nvflare_job(job: str | Path, *, arguments: str = "", ignore_sampling: bool = False) -> None:
    """Run an NVIDIA FLARE job in a project's training script until the swarm stops.

    `swarmp2p new --from-nvflare` writes a script that calls this function. At the end, the last aggregated model is in
    `results/global_model.safetensors`.

    Args:
        job: The script in `program/app/` that creates and executes the job's recipe.
        arguments: The command-line arguments of that script. In a study, each parameter of the run is added as
            `--NAME VALUE`.
        ignore_sampling: Whether to accept a job that samples clients, although all members take part in each round.

    Raises:
        ConfigError: If the job needs something that a swarm cannot do, or the swarm does not aggregate with FedAvg.

    Example:
        ```python
        run_nvflare_job(Path(__file__).parent / "app" / "job.py", arguments="--epochs 1")
        ```
    """
    job = Path(job).absolute()
    words = shlex.split(arguments) + [
        word for name, value in run_config().items() for word in (f"--{name}", str(value))
    ]
    with enter_project(job.parent) as project:
        require_tested_version("nvflare", "nvflare", *TESTED_NVFLARE_VERSIONS)
        from swarmp2p.adapters.nvflare.learner import NVFlareLearner
        from swarmp2p.adapters.nvflare.recipes import read_job
        from swarmp2p.ml.merge import write_weights

        node_config = read_node_config(project)
        if unknown := sorted(node_config.keys() - {"site-name"}):
            raise ConfigError(
                f"data/{NODE_CONFIG_FILE}: An NVIDIA FLARE job does not use the setting {unknown[0]}.",
                "Remove it. The only setting is site-name.",
            )
        with chdir(job.parent):  # The recipe names its client script by a relative path.
            plan = read_job(job, words, ignore_sampling=ignore_sampling)
        learner = NVFlareLearner(plan, node_config.get("site-name"))
        run_learner(learner)
        write_weights(learner.get_weights(), "global_model.safetensors")
        learner.finish()


def describe_nvflare_job(job: str, arguments: str, ignore_sampling: bool) -> AppDescription:
    """Run a job script until it executes its recipe, and return the settings that a swarm needs for it.

    Raises:
        ConfigError: If a swarm cannot run the job.
    """
    require_tested_version("nvflare", "nvflare", *TESTED_NVFLARE_VERSIONS)
    from swarmp2p.adapters.nvflare.recipes import read_job

    sys.path.insert(0, str(Path(job).parent))
    plan = read_job(Path(job), shlex.split(arguments), ignore_sampling=ignore_sampling)
    source, rule = plan.aggregation.source, plan.aggregation.setting
    return AppDescription(source, rule, plan.rounds, plan.metric, plan.maximize, str(plan.script), plan.notes)
