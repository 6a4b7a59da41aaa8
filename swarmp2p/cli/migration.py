"""The options of `swarmp2p new` that create a project from a Flower app or an NVIDIA FLARE job."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from swarmp2p.project.migration import MigratedProject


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
        help="Accept an NVIDIA FLARE job that samples its clients, although all members take part in each round.",
    ),
)


def migration_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add the options for an existing app to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True)
class NewProjectOptions:
    """The options of `swarmp2p new`. A combination that no kind of program can honor raises `click.UsageError`."""

    folder: Path
    framework: str | None
    data: Path | None
    label: str | None
    from_flower: Path | None = None
    run_config: str = ""
    from_nvflare: Path | None = None
    job_args: str = ""
    ignore_sampling: bool = False

    def __post_init__(self) -> None:
        if [self.framework, self.from_flower, self.from_nvflare].count(None) != 2:
            raise click.UsageError("Pass exactly one of the options --for, --from-flower and --from-nvflare.")
        for is_misplaced, message in (
            (self.run_config and self.from_flower is None, "--run-config requires --from-flower."),
            (self.job_args and self.from_nvflare is None, "--job-args requires --from-nvflare."),
            (
                self.ignore_sampling and self.framework is not None,
                "--ignore-sampling requires --from-flower or --from-nvflare.",
            ),
            (
                self.data is not None and self.framework is None,
                "--data requires --for. An existing app loads its own data.",
            ),
        ):
            if is_misplaced:
                raise click.UsageError(message)


def build_migrated_project(request: NewProjectOptions) -> "MigratedProject":
    """Return the project for an existing app."""
    from swarmp2p.project.migration import migrate_flower_app, migrate_nvflare_job

    folder, ignore_sampling = request.folder, request.ignore_sampling
    if request.from_flower is not None:
        return migrate_flower_app(folder, request.from_flower, request.run_config, ignore_sampling=ignore_sampling)
    assert request.from_nvflare is not None
    return migrate_nvflare_job(folder, request.from_nvflare, request.job_args, ignore_sampling=ignore_sampling)
