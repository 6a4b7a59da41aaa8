"""The part of `swarmp2p simulate` that trains a model, with a project's script or with a learner."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarmp2p.cli.console import echo
from swarmp2p.cli.gc_tuning import restore_gc_frequency
from swarmp2p.cli.run_output import StatusLine
from swarmp2p.cli.signing import write_csv
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    DATA_DICTIONARY_FILE,
    DRAFT_MANIFEST_FILE,
    PEER_HOME_DIR,
    TRAINING_SCRIPT_DIR,
)
from swarmp2p.common.platform_support import usable_cpu_count
from swarmp2p.common.user_code import call_user_code, import_object
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.table_program import MASKED_SITE_COUNTS, uses_default_model

if TYPE_CHECKING:
    from swarmp2p.simulation import History, SimulatedRound


@dataclass(frozen=True, slots=True)
class SimulationOptions:
    """The options of `swarmp2p simulate`. `settings` holds those that are arguments of `swarmp2p.simulate`."""

    settings: dict[str, Any]
    figure: Path | None
    export: Path | None
    csv_file: Path | None
    as_json: bool
    unconfined: bool
    patience: float
    exact: bool = False
    export_best: Path | None = None

    @property
    def is_quiet(self) -> bool:
        """Whether standard output is reserved for JSON or CSV."""
        return self.as_json or str(self.csv_file) == "-"


def simulate_learner(learner: str, data: str | None, request: SimulationOptions) -> None:
    """Simulate a swarm and output its results. `learner` and `data` have the form MODULE:NAME."""
    prepare = partial(_prepare_learner_simulation, learner, data, request.settings)
    _run_simulation(prepare, request, is_script=False)


def simulate_script(request: SimulationOptions) -> None:
    """Simulate a swarm with the current project's training script, and output its results."""
    prepare = partial(_prepare_script_simulation, request.settings, request.unconfined, request.patience)
    _run_simulation(prepare, request, is_script=True)
    has_swarm = Path(PEER_HOME_DIR, ACCEPTED_MEMBERSHIP_OFFER_FILE).exists() or Path("swarm.toml").exists()
    if not request.is_quiet and not has_swarm:
        echo("\nTo train with partners on other machines, run: swarmp2p open PARTNER …")


def _run_simulation(
    prepare: "Callable[[], Callable[..., History]]", request: SimulationOptions, *, is_script: bool
) -> None:
    settings = request.settings
    quiet = request.is_quiet
    with _open_status_line() as show_status:
        show_status("preparing the simulation")
        simulate = prepare()
        restore_gc_frequency()
        from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR
        from swarmp2p.ml.boosting.omissions import Omissions
        from swarmp2p.reporting.fitted_model import FittedModel
        from swarmp2p.simulation.settings import SimulationSettings

        last_round = SimulationSettings(settings).draft.value("rounds")
        limit = "" if last_round == UNLIMITED_ROUNDS else f" of {last_round}"

        def report_start(started: int, members: int) -> None:
            show_status(f"starting the members: {started} of {members} ready")
            # Each script takes seconds to start, so a log without a status line gets the progress as well.
            if is_script and not quiet and not _has_terminal():
                echo(f"Starting the members: {started} of {members} ready.", err=True)

        def report_round(round_: "SimulatedRound") -> None:
            if not quiet:
                print(round_.line(head=round_.number == 1), flush=True)
            if round_.number == last_round and settings["compare"]:
                show_status("training the local-only and pooled-data baselines")
            elif round_.number == last_round and settings["leave_one_out"]:
                show_status("training without each member in turn")

        def report_turn(number: int, member: str) -> None:
            show_status(f"round {number}{limit}: training member {member}")

        history = call_user_code(
            partial(simulate, **settings, on_start=report_start, on_round=report_round, on_turn=report_turn)
        )
        if is_script and settings["compare"] and not history.interrupted:
            show_status("training the standard models")
            _add_standard_models(history, settings)
    if request.as_json:
        echo(history.to_json(), nl=False)
    elif not quiet:
        from swarmp2p.cli.simulation_output import format_simulation_results

        for text in format_simulation_results(history, is_script=is_script):
            echo(f"\n{text}")
    if COEFFICIENTS_TENSOR in history.final:
        for warning in FittedModel.from_tensors(dict(history.final), history.model_metadata).warnings:
            echo(f"Warning: {warning}", err=True)
        if is_script and Omissions.read(dict(history.final)).values.any():
            echo(
                "Each simulated site has only a part of your table, and leaves out its small groups. Real sites may have "
                "enough patients, or can consent to use them. See docs/guides/training/boosting.md.",
                err=True,
            )
    if request.csv_file is not None:
        write_csv(history.to_csv(), request.csv_file)
    if request.figure is not None:
        history.plot(request.figure)
    if request.export is not None:
        history.save(request.export)
    if request.export_best is not None:
        history.save(request.export_best, "best")


def _add_standard_models(history: "History", settings: dict[str, Any]) -> None:
    folder = ProjectDir.require(Path())
    if not (folder.own_data and (folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE).exists()):
        return
    try:
        require_package_extra_installed("sklearn", "sklearn", "pandas")
        from swarmp2p.project.table_baselines import score_standard_models

        members = len(history.parts)
        history.standard_models = score_standard_models(folder, members, settings["partition"], settings["seed"])
    except (ConfigError, ValueError) as error:  # The swarm's results are still worth showing.
        echo(f"Warning: The standard models are left out. {error}", err=True)


def _prepare_learner_simulation(learner: str, data: str | None, settings: dict[str, Any]) -> "Callable[..., History]":
    """Return a function that simulates a swarm. `learner` names the user's class or function that creates each member's
    training object.

    The object that `data` names is loaded into `settings`.
    """
    make_learner = import_object(learner)
    if not callable(make_learner):
        raise ConfigError(
            f"{learner} is an instance, but a simulation needs a separate learner for each member.",
            "Pass its class, or a function that creates a learner.",
        )
    if data is not None:
        data_source = import_object(data, "data")
        settings["data"] = call_user_code(data_source) if callable(data_source) else data_source

    from swarmp2p.simulation import simulate

    return partial(simulate, make_learner)


def _prepare_script_simulation(settings: dict[str, Any], unconfined: bool, patience: float) -> "Callable[..., History]":
    """Return a function that simulates a swarm in which every member runs the current project's training script.

    The project's draft and its defaults for `members` and `processes` are added to `settings`.
    """
    folder = ProjectDir.require(Path(), "pass your learner as MODULE:LEARNER")

    from swarmp2p.cli.run_project import make_script_runner
    from swarmp2p.sandbox.dry_run import (
        load_project_swarm_settings,
        project_draft_for_simulation,
        simulate_swarm_with_script,
    )
    from swarmp2p.sandbox.process import check_sandbox_engine
    from swarmp2p.simulation.partitions import DEFAULT_MEMBER_COUNT

    terms = load_project_swarm_settings(folder)
    needs_count = settings["members"] is None and not (settings["partition"] or "").startswith("by_column")
    if needs_count and _suits_few_sites(folder, is_founded=terms.founded):
        settings["members"] = MASKED_SITE_COUNTS.start
    settings["draft"] = project_draft_for_simulation(folder, terms, settings["members"])
    if needs_count and settings["members"] is None:
        settings["members"] = settings["draft"].value("members", DEFAULT_MEMBER_COUNT)
    settings.setdefault("processes", usable_cpu_count())
    is_author = not (
        folder / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE
    ).exists()  # The script's author can run it without a sandbox anyway.
    if (
        is_author
        and not unconfined
        and not terms.founded
        and (sandbox_problem := check_sandbox_engine(folder)) is not None
    ):
        warning = "The script can read your key and files, and access the network."
        echo(
            f"Warning: Your training script runs without a sandbox, because {sandbox_problem[0]}. {warning} "
            f"{sandbox_problem[1]}",
            err=True,
        )
        unconfined = True
    runner = make_script_runner(folder, folder / PEER_HOME_DIR, unconfined, patience)
    return partial(simulate_swarm_with_script, runner, terms)


def _suits_few_sites(folder: ProjectDir, *, is_founded: bool) -> bool:
    """Return whether a project trains the default table model, and its draft has no setting for a certain size.

    Divided among many sites, one site's table is full of small groups, which that model leaves out.
    """
    from swarmp2p.control.terms.draft import Draft
    from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
    from swarmp2p.simulation.settings import SIZE_KEYS

    if not uses_default_model(TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR).files):
        return False
    return is_founded or not Draft.read(folder / DRAFT_MANIFEST_FILE, "").states(*SIZE_KEYS)


def _has_terminal() -> bool:
    return sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"


@contextmanager
def _open_status_line() -> Iterator[Callable[[str], None]]:
    """Yield a function that shows a status at the bottom of the terminal. Without a terminal, the function does nothing."""
    if not _has_terminal():
        yield lambda text: None
        return
    with StatusLine(sys.stderr) as line:
        yield line.set_text
