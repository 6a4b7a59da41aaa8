"""The part of `swarmp2p run` that applies to a project's training script."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from swarmp2p.common.file_names import ACCEPTED_MEMBERSHIP_OFFER_FILE, PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.status.event_log import record_command
from swarmp2p.programs.program_kinds import kind_in
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    load_project_swarm_settings,
    print_to_stderr,
    train_local_only_baseline,
)
from swarmp2p.sandbox.site_settings import parse_launcher
from swarmp2p.sandbox.untrusted_output import prefix_script_metric_names

if TYPE_CHECKING:
    from swarmp2p.cli.run_output import PlainTextRunOutput
    from swarmp2p.project.member_background_tasks import MemberNodeServices


def make_script_runner(
    folder: ProjectDir,
    home: Path,
    unconfined: bool,
    patience: float,
    *,
    require_member: bool = False,
    ranks: int | None = None,
    launcher: str | None = None,
) -> TrainingScriptRunner:
    """Build the settings with which a project's training script is run.

    Args:
        folder: The project directory.
        home: The member's home directory.
        unconfined: Whether to run the script without the sandbox.
        patience: Seconds after which a silent script counts as hung.
        require_member: Whether the command only works for a member that has joined.
        ranks: The number of processes that run the script, if the command line overrides the site's setting.
        launcher: The command that runs the script as a cluster job, if the command line overrides the site's setting.

    Raises:
        ConfigError: If `swarmp2p accept` has not finished in this project, and `require_member` or `unconfined` is set.
            Also if the program does not support `ranks`.
    """
    accept_state = read_saved_command_state(folder / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE)
    if require_member and accept_state and not accept_state.get("joined"):
        raise ConfigError("You have not joined this swarm yet.", "Run `swarmp2p accept` to finish joining.")
    if unconfined and accept_state and not accept_state.get("joined"):
        raise ConfigError(
            "Cannot run the swarm's training script without a sandbox before you have approved the script and "
            "joined the swarm.",
            "Run `swarmp2p accept --no-sandbox`, which asks for your approval first.",
        )
    kind_in(folder.path).require_run_options(ranks=ranks)
    words = None if launcher is None else parse_launcher(launcher, "--launcher")
    return TrainingScriptRunner(folder, home.expanduser().resolve(), not unconfined, patience, ranks, words)


def train_local_baseline(runner: TrainingScriptRunner) -> None:
    """Train the project's script on local data only, which gives a baseline model to compare with."""
    from swarmp2p.tables.script_label import require_one_label

    kind_in(runner.folder.path).require_run_options(alone=True)
    terms = load_project_swarm_settings(runner.folder)
    program = TrainingScriptBundle.read(runner.folder / TRAINING_SCRIPT_DIR)
    if not terms.founded:
        require_one_label(program.files)
    if not runner.has_approved:
        print_to_stderr(
            "You have not joined the swarm yet, so the training script runs with the resource limits of a trial "
            "run, and its results/ directory is discarded."
        )
    with runner.trial(program, terms, approved=runner.has_approved) as make_learner:
        results = runner.clear_trial_output(alone=True)
        learner = make_learner(say=print_to_stderr, results=results, keeps_output=runner.has_approved)
        train_local_only_baseline(learner, runner.folder, terms, runner.home)


@contextmanager
def start_script(
    runner: TrainingScriptRunner, terms: Manifest, output: "PlainTextRunOutput", *, exports: bool
) -> Iterator["MemberNodeServices"]:
    """Start a member's training script and its services. `exports` says whether the user has asked for a model's file."""
    from swarmp2p.project.fits.progress import describe_resumed_fit, require_trainable_fit
    from swarmp2p.project.member_background_tasks import MemberNodeServices

    kind_in(runner.folder.path).require_run_options(exports=exports)
    require_trainable_fit(runner.folder.path, runner.home, terms)
    if hint := describe_resumed_fit(runner.folder.path, runner.home, terms):
        output.print_message(hint)
    output.mark_metric_names = prefix_script_metric_names
    with (
        record_command(runner.home),
        MemberNodeServices(runner, terms, output.print_message, output.on_script_output) as node,
    ):
        yield node
