"""The options of `swarmp2p new` that create a project from a Flower app or an NVIDIA FLARE job."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

if TYPE_CHECKING:
    from swarmp2p.project.migration import MigratedProject

CommandT = TypeVar("CommandT", bound=Callable[..., Any])

_OPTIONS = (
    click.option(
        "--from-flower",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        metavar="APP_DIR",
        help="Run the unchanged Flower app in this directory. Its ServerApp runs once now, until it starts its strategy.",
    ),
    click.option(
        "--run-config",
        metavar="TEXT",
        default="",
        help="With --from-flower, values that replace those of the app's run configuration, such as 'lr=0.1 epochs=2'.",
    ),
    click.option(
        "--from-nvflare",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        metavar="SCRIPT",
        help="Run this unchanged NVIDIA FLARE job script, or this client script with the job.py beside it. The job "
        "script runs once now, until it executes its recipe.",
    ),
    click.option("--job-args", metavar="TEXT", default="", help="With --from-nvflare, the job script's arguments."),
    click.option(
        "--ignore-sampling",
        is_flag=True,
        help="Accept an app that samples its clients, although all members of a swarm take part in each round.",
    ),
)


def migration_options(command: CommandT) -> CommandT:
    """Add the options that `build_migrated_project` takes to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def build_migrated_project(
    folder: Path,
    framework: str | None,
    data: Path | None,
    *,
    from_flower: Path | None = None,
    run_config: str = "",
    from_nvflare: Path | None = None,
    job_args: str = "",
    ignore_sampling: bool = False,
) -> "MigratedProject | None":
    """Return the project for an existing app, or `None` if the options ask for the template of `framework`."""
    if [framework, from_flower, from_nvflare].count(None) != 2:
        raise click.UsageError("Pass exactly one of the options --for, --from-flower and --from-nvflare.")
    for is_misplaced, message in (
        (run_config and from_flower is None, "--run-config requires --from-flower."),
        (job_args and from_nvflare is None, "--job-args requires --from-nvflare."),
        (ignore_sampling and framework is not None, "--ignore-sampling requires --from-flower or --from-nvflare."),
        (data is not None and framework is None, "--data requires --for. An existing app loads its own data."),
    ):
        if is_misplaced:
            raise click.UsageError(message)
    if framework is not None:
        return None

    from swarmp2p.project.migration import migrate_flower_app, migrate_nvflare_job

    if from_flower is not None:
        return migrate_flower_app(folder, from_flower, run_config, ignore_sampling=ignore_sampling)
    assert from_nvflare is not None
    return migrate_nvflare_job(folder, from_nvflare, job_args, ignore_sampling=ignore_sampling)
