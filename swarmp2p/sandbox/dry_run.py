"""Runs of a project's training script without a swarm: on one batch, alone, or as the members of a simulation."""

import atexit
import itertools
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from multiformats import CID

from swarmp2p.common.default_outputs import install_output, staging_path
from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    DRAFT_MANIFEST_FILE,
    INITIAL_MODEL_FILE,
    MANIFEST_FILE,
    PEER_HOME_DIR,
    TRAINING_SCRIPT_DIR,
)
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.common.terminal import print_lines
from swarmp2p.control.terms.draft import Draft, Layer, warn_of_unused
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.control.terms.manifest_schema import hides_only_sums, uses_secure_aggregation
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address, Phase
from swarmp2p.ml.merge.masked_range import MaskedRangeCodec
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import memory_map_model_file, read_schema, require_weights_match_schema
from swarmp2p.ml.merge.validate import validate_model_update_file
from swarmp2p.ml.metrics import format_count
from swarmp2p.ml.privacy.run_share import RunShare, SharedBudget
from swarmp2p.ml.privacy.trial import UnchargedSpending
from swarmp2p.ml.tabular.data_dictionary import PRIVACY_LEDGER_SETTING_KEY
from swarmp2p.ml.tabular.site_schema import read_site_file
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.events import Result, Round
from swarmp2p.peer.training.agreed_epsilon import require_private_learner
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.programs.default_masks import has_default_masks, with_default_masks, without_masks
from swarmp2p.programs.program_kinds import kind_in, kind_of, read_scripts
from swarmp2p.programs.project_dir import (
    BASELINE_METRICS_FILE,
    BASELINE_MODEL_FILE,
    DATA_DIR,
    RESULTS_DIR,
    SIMULATED_RESULTS_DIR,
    ProjectDir,
)
from swarmp2p.programs.study_parameters import load_script_parameters
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.programs.table_program import MASKED_SITE_COUNTS, uses_default_model
from swarmp2p.sandbox import bubblewrap
from swarmp2p.sandbox.bytecode_cache import bytecode_cache_name
from swarmp2p.sandbox.devices import ScriptDevices
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.sandbox.host_channel import (
    ModelExporter,
    PrivacyLedgerService,
    ScratchDirectory,
    TrainingScriptIpcChannel,
)
from swarmp2p.sandbox.job import JobLauncher, ScriptJob
from swarmp2p.sandbox.output_directory import recover_script_output_after_crash
from swarmp2p.sandbox.pretrained_models import find_model_cache
from swarmp2p.sandbox.process import SANDBOX_RESULTS_COPIES_DIR, ScriptProcess, ScriptRunConfig, check_sandbox_engine
from swarmp2p.sandbox.proxy_learner import SCRIPT_RESPONSE_TIMEOUT, ScriptStarter, TrainingScriptProxyLearner
from swarmp2p.sandbox.requirements import ensure_script_packages_installed
from swarmp2p.sandbox.site_settings import read_local_sandbox_settings, validate_site_settings
from swarmp2p.sandbox.study_isolation import StudyIsolation
from swarmp2p.sandbox.table_migration import migrate_tables
from swarmp2p.sandbox.untrusted_output import mark_model_error_text_as_untrusted, prefix_script_metric_names
from swarmp2p.simulation.gpus import gpu_variables, select_gpus, visible_gpus
from swarmp2p.simulation.history import History, SimulatedRound
from swarmp2p.simulation.partitions import DEFAULT_MEMBER_COUNT
from swarmp2p.simulation.settings import SIMULATED_KEYS, SIZE_KEYS, SimulationSettings
from swarmp2p.tables.script_label import require_one_label

_log = logging.getLogger(__name__)

SCRATCH_DIR, PACKAGE_CACHE_DIR, BYTECODE_CACHE_DIR = "scratch", "packages", "bytecode"
"""The directories in a peer's home for temporary files, installed packages and bytecode caches."""
LOCAL_BASELINE_OUTPUT_DIR = "alone"
"""The directory in simulated/ for the output of `run --local-only`."""
SCRIPT_TIMEOUT_WHILE_DEBUGGING = 1e9
"""A practically infinite timeout in seconds, for a script that its author may have paused in a debugger."""
_COMPARED_OUTPUT_DIR = "compared"
_PROJECT_KEYS = {"members.founders": None, "initial_model": INITIAL_MODEL_FILE, "program.folder": TRAINING_SCRIPT_DIR}
"""The settings that a project supplies itself, with the value that a draft may repeat."""


def placeholder_founder_address(number: int) -> Address:
    """Return a placeholder for the address of a founder that is not known yet."""
    return number.to_bytes(20)


def load_project_draft_manifest(
    folder: ProjectDir, founders: Sequence[Address], rpc: Sequence[str] = (), *, may_mask: bool = True
) -> Manifest:
    """Load the configuration (the draft manifest) of a swarm that is not founded yet, and fill in its training script,
    its initial model, `founders` and any `rpc`. Without `may_mask`, a script gets masks only if its draft asks for them.

    Raises:
        ConfigError: If the draft is missing or invalid.
    """
    draft = (
        read_project_draft(folder, len(founders))
        .without(*_PROJECT_KEYS)
        .with_defaults(
            {
                "members": {"founders": [f"0x{founder.hex()}" for founder in founders]},
                "initial_model": INITIAL_MODEL_FILE,
                "program": {"folder": TRAINING_SCRIPT_DIR},
            }
        )
    )
    if may_mask and kind_in(folder.path).has_default_masks:
        draft = with_default_masks(draft, len(founders), read_scripts(folder.path))
    return draft.with_arguments({"rpc": [*rpc]} if rpc else {}).build()


def read_project_draft(folder: ProjectDir, sites: int) -> Draft:
    """Return a project's draft, with the defaults that its kind of program has for this number of sites."""
    hint = "Run `swarmp2p new` to create a project with a draft swarm configuration."
    draft = Draft.read(folder / DRAFT_MANIFEST_FILE, hint)
    is_unmasked = draft.states("rule", "codec") and not uses_secure_aggregation(draft.value("rule", ""))
    return draft.with_defaults(kind_in(folder.path).manifest_defaults(sites, is_unmasked=is_unmasked), Layer.ADAPTER)


def warn_of_replaced_settings(draft: Draft) -> None:
    """Name the settings in a project's draft that `load_project_draft_manifest` replaces."""
    replaced = [name for name, own in _PROJECT_KEYS.items() if draft.value(name, own) != own]
    warn_of_unused(draft.labels(*replaced), "A project supplies its own founders, training script and initial model")


def project_draft_for_simulation(folder: ProjectDir, terms: Manifest, members: int | None) -> Draft:
    """Return the settings with which `members` simulate a project, given the result of `load_project_swarm_settings`."""
    if terms.founded:
        if has_default_masks(terms):  # The simulation adds them again if it has enough members.
            terms = without_masks(terms)
        sizes = SIZE_KEYS if terms.initial_members == (members or DEFAULT_MEMBER_COUNT) else ()
        return Draft().with_stored(terms, *SIMULATED_KEYS, *sizes)
    draft = read_project_draft(folder, members or terms.initial_members).without(*_PROJECT_KEYS)
    return draft.with_stored(terms, "rounds", "metric.*")  # A project has the defaults of a real swarm.


def load_project_swarm_settings(folder: ProjectDir) -> Manifest:
    """Load the swarm settings (the terms) that a project's training script needs.

    They come from the swarm's manifest or, if the swarm is not founded yet, from the draft manifest with placeholder
    founder addresses.
    """
    if (folder / MANIFEST_FILE).exists():
        return load_manifest(folder / MANIFEST_FILE)
    return load_draft_for_unknown_founders(folder)


def load_draft_for_unknown_founders(folder: ProjectDir) -> Manifest:
    """Load a project's draft for a number of placeholder founders that its thresholds allow, preferably ten.

    A script gets no default masks yet, because the real founders may be too few.
    """
    errors = []
    for count in (*range(10, 0, -1), *range(11, 65)):
        try:
            founders = [*map(placeholder_founder_address, range(1, count + 1))]
            return load_project_draft_manifest(folder, founders, may_mask=False)
        except ConfigError as error:
            errors.append(error)
    raise errors[0]


def strip_derived_manifest_fields(terms: Manifest) -> Manifest:
    """Convert complete swarm settings (the terms) back to the editable draft of `swarm.toml`, by removing the values
    that are derived from the project's files.
    """
    cleared: dict[str, Any] = {"genesis": b"", "size": 0, "schema": b"", "update_size": 0, "update_schema": b""}
    return replace(
        terms,
        **cleared,
        best_model_rule=None,
        program=None,
        data_file=None,
        program_folder=TRAINING_SCRIPT_DIR,
        genesis_file=INITIAL_MODEL_FILE,
    )


def render_manifest_toml_for_script(terms: Manifest) -> str:
    """Render the swarm's settings (the terms) as TOML for a training script, without the addresses of blockchain nodes
    and of other peers.
    """
    return render(replace(terms if terms.founded else strip_derived_manifest_fields(terms), rpc=(), bootstrap=()))


def print_to_stderr(line: str) -> None:
    """Print a line to standard error and flush it."""
    print_lines(line, file=sys.stderr)


@dataclass(frozen=True, slots=True)
class TrainingScriptRunner:
    """A member's settings for running training scripts, and the factory that starts them.

    Attributes:
        folder: The project directory.
        home: The directory that holds temporary files, and installed packages unless the site keeps them for a study.
        sandboxed: Whether scripts run in a sandbox.
        timeout: Seconds that a script may take to start or to answer one request.
        ranks: The number of processes that run a script together. With `None`, `data/own.toml` decides.
        launcher: The command that runs a script as a cluster job, or no words to run it on this machine. With `None`,
            `data/own.toml` decides.
    """

    folder: ProjectDir
    home: Path
    sandboxed: bool = True
    timeout: float = SCRIPT_RESPONSE_TIMEOUT
    ranks: int | None = None
    launcher: tuple[str, ...] | None = None

    @property
    def launcher_command(self) -> tuple[str, ...]:
        """The command that runs a script as a cluster job, or no words if scripts run on this machine."""
        return read_local_sandbox_settings(self.folder).launcher if self.launcher is None else self.launcher

    def sandbox_unavailable_reason(self) -> tuple[str, str] | None:
        """Return why the site's sandbox cannot run, with a hint, or None if it can. A job checks its own machine."""
        return None if self.launcher_command else check_sandbox_engine(self.folder)

    @property
    def rank_count(self) -> int:
        """The number of processes that run a training script together. Built-in analyses always use one."""
        return kind_in(self.folder.path).rank_count(self.ranks or read_local_sandbox_settings(self.folder).ranks)

    def starter(
        self,
        program: TrainingScriptBundle,
        files: Path,
        terms: Manifest,
        temporary: Path | None = None,
        *,
        report: Callable[[str], None] = print_to_stderr,
        is_member: bool = False,
        **options: Any,
    ) -> ScriptStarter:
        """Install a training script's Python packages, and return a function that starts the script.

        Args:
            program: The training script.
            files: A directory that holds the script's files.
            terms: The swarm's agreed settings.
            temporary: The directory for new packages and bytecode, if the operator has not approved the script and it
                must leave nothing behind.
            report: A function that receives the messages about the script's cluster jobs.
            is_member: Whether the script trains in the swarm, so that `swarmp2p status` shows its cluster job.
            **options: Further fields of the script's `ScriptRunConfig`.

        Raises:
            ConfigError: If this machine cannot run a sandbox, the packages cannot be installed, or the script's
                pretrained models have not been fetched.
        """
        validate_site_settings(self.folder)
        migrate_tables(self.folder, self.home)
        if self.sandboxed:
            bubblewrap.require_sandbox(self.sandbox_unavailable_reason())
        options["models"] = find_model_cache(program.files, self.folder, self.home)
        study = StudyIsolation.find(self.folder)
        caches = self.home if study is None else study.site / PEER_HOME_DIR
        packages = ensure_script_packages_installed(
            program,
            caches / PACKAGE_CACHE_DIR,
            print_to_stderr,
            temporary and temporary / PACKAGE_CACHE_DIR,
            for_jobs=bool(self.launcher_command),
        )
        bytecode = caches / BYTECODE_CACHE_DIR / bytecode_cache_name(program.digest, self.folder, study)
        if not bytecode.exists() and temporary is not None:
            bytecode = temporary / BYTECODE_CACHE_DIR / bytecode.name
        if "params" not in options:
            options["params"] = load_script_parameters(self.folder.path)
        options.setdefault(
            "warn", cache(partial(_log.warning, "%s"))
        )  # Each warning appears once, also after restarts.
        options.setdefault("ranks", self.rank_count)
        config = ScriptRunConfig(
            self.folder, files, bytecode, packages, self.sandboxed, self.home, approved=temporary is None, **options
        )
        start: Callable[..., TrainingScriptIpcChannel] = ScriptProcess
        if self.launcher_command:
            start = partial(ScriptJob, JobLauncher(self.launcher_command, report, self.home if is_member else None))
        return lambda folder, ledgers, export: start(
            config, folder, render_manifest_toml_for_script(terms), ledgers, export
        )

    @contextmanager
    def trial(
        self, program: TrainingScriptBundle, terms: Manifest, *, approved: bool = False
    ) -> Iterator[Callable[..., TrainingScriptProxyLearner]]:
        """Yield a function that starts test runs of a copy of the training script `program`, and stop them when the
        block ends.

        The function takes fields of `ScriptRunConfig` and returns a learner that forwards its calls to the script.
        Unless the operator has `approved` the script, tighter resource limits apply, and its new packages and bytecode
        are removed at the end.
        """
        learners, warn = list[TrainingScriptProxyLearner](), cache(partial(_log.warning, "%s"))
        with closing(ScratchDirectory(self.home / SCRATCH_DIR)) as scratch:
            program.write(scratch.path / TRAINING_SCRIPT_DIR)
            starter = partial(
                self.starter, program, scratch.path / TRAINING_SCRIPT_DIR, terms, None if approved else scratch.path
            )
            starter()  # Install the packages once for all learners.

            def make_learner(**options: Any) -> TrainingScriptProxyLearner:
                start = starter(**{"warn": warn, **options})
                script_learner = TrainingScriptProxyLearner(
                    start, scratch.path / "links", terms, timeout=self.timeout, max_starts=1
                )
                learners.append(script_learner)
                return script_learner

            try:
                yield make_learner
            finally:
                for script_learner in learners:
                    script_learner.close()

    def clear_trial_output(self, *, alone: bool) -> Path:
        """Delete the output of the previous local-only run (`run --local-only`) or simulation, and return the directory for
        the new output.

        Otherwise the training script would resume from the checkpoint of that earlier run.
        """
        recover_script_output_after_crash(
            self.home / SANDBOX_RESULTS_COPIES_DIR
        )  # The output of a killed trial would otherwise come back at the next start.
        for path in [*(self.folder / SIMULATED_RESULTS_DIR).glob("*")]:
            is_simulated = path.name.isdecimal() or path.name == _COMPARED_OUTPUT_DIR
            if path.name == LOCAL_BASELINE_OUTPUT_DIR if alone else is_simulated:
                path.unlink() if path.is_symlink() or not path.is_dir() else remove_tree(path)
        return self.folder / SIMULATED_RESULTS_DIR / (LOCAL_BASELINE_OUTPUT_DIR if alone else "")

    @property
    def ledger_name(self) -> str:
        """The name that this site has chosen for the dataset's privacy ledger, or an empty string if it has none."""
        run, file = StudyRunSettings.load(self.folder.path), self.folder / DATA_DIR / "own.toml"
        if run is not None and run.ledger:
            return run.ledger
        name: str = read_site_file(file).settings.get(PRIVACY_LEDGER_SETTING_KEY, "") if file.exists() else ""
        return name

    def privacy_share(self, terms: Manifest) -> RunShare | None:
        """Return the part of the privacy budget that this run of a study may spend, or None outside a study."""
        run = StudyRunSettings.load(self.folder.path)
        return None if run is None else RunShare(self.folder / PEER_HOME_DIR, _shared_budget(terms, run.remaining_runs))

    @property
    def has_approved(self) -> bool:
        """Whether this site wrote or approved the training script in `program/`, as opposed to having downloaded it
        from a swarm that it has not joined yet.
        """
        note = read_saved_command_state(self.folder / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE)
        return not note or bool(note.get("joined"))


def _shared_budget(terms: Manifest, runs: int) -> SharedBudget:
    return SharedBudget(runs, terms.max_rounds * terms.sync_interval, terms.epsilon)


def _require_dp_training_if_promised(learner: TrainingScriptProxyLearner, epsilon: float | None) -> None:
    """Raise `ConfigError` if the swarm's settings promise differential privacy (`epsilon`), but the script trained
    without spending any privacy budget.
    """
    if epsilon is not None and not (LearnerCapabilities(learner).supports_privacy_budget and learner.has_spent_budget):
        raise ConfigError(
            f"The swarm's settings require differential privacy (epsilon = {epsilon:g}), but the training "
            f"script trained without a privacy budget.",
            "Train with privacy=PrivacyBudget(…) as docs/guides/training/privacy.md describes. Before the swarm is "
            "created, you can instead remove privacy.epsilon from the draft swarm configuration.",
        )


def dry_run_script_on_one_batch(
    runner: TrainingScriptRunner,
    program: TrainingScriptBundle,
    terms: Manifest,
    model: Path | None,
    initial_model_path: Path | None = None,
    *,
    planned_runs: int = 0,
    ledger: str = "",
    on_devices: Callable[[ScriptDevices], object] | None = None,
    **options: Any,
) -> str:
    """Check a training script by letting it read the member's data and train on one batch.

    Nothing leaves this machine.

    Args:
        runner: The member's settings for running scripts.
        program: The training script.
        terms: The swarm's agreed settings.
        model: The swarm's model, which the script must match and starts from, or `None` if there is none yet.
        initial_model_path: A file to which the script's own initial model is written.
        planned_runs: The number of runs that must fit into the remaining privacy budget, if the script trains with one.
        ledger: The name of the privacy ledger that those runs charge. Defaults to the one that `swarmp2p run` would use.
        on_devices: A function that receives the devices that the script sees once it has built its model.
        **options: Further fields of the script's `ScriptRunConfig`.

    Returns:
        A summary with the number of samples and the metric after the batch.

    Raises:
        SwarmError: If the data, the script or its model has a problem, or the planned runs do not fit.
    """
    if not terms.founded:  # An approved program cannot be edited, so its reports use the script's label instead.
        require_one_label(program.files)
    with runner.trial(program, terms) as make_learner:
        learner = make_learner(keeps_output=False, warns=True, **options)
        if LearnerCapabilities(learner).supports_privacy_budget:
            require_private_learner(learner, terms.epsilon)
        if on_devices is not None:
            on_devices(learner.visible_devices())
        initial_weights = learner.get_weights()
        with mark_model_error_text_as_untrusted():
            if model is not None:
                require_weights_match_schema(read_schema(model), initial_weights)
            if initial_model_path is not None:
                write_initial_model(initial_weights, initial_model_path)
        learner.set_weights(model or initial_weights)
        if not learner.train(1).batches:
            raise ConfigError(
                "The training script finished without training on any batch.",
                "Check that the local dataset has enough samples for at least one batch.",
            )
        samples, trained = learner.exact_weight(), learner.get_weights()
        _require_dp_training_if_promised(learner, terms.epsilon)
        if planned_runs and (demand := learner.privacy_demand) is not None:
            _shared_budget(terms, planned_runs).require_fit(demand, ledger or runner.ledger_name)
        with mark_model_error_text_as_untrusted():
            validate_model_update_file(trained, read_schema(trained), terms.max_abs)
            if model is not None and isinstance(codec := rule_from_draft(terms.rule).wire, MaskedRangeCodec):
                codec.require_unclipped_scalers(memory_map_model_file(trained), memory_map_model_file(model))
        learner.set_weights(trained)
        metrics = learner.evaluate() or {}
    return kind_of(program.files).describe_dry_run(format_count(samples), terms.metric.name, metrics)


def _summarize_simulated_round(simulated: SimulatedRound, terms: Manifest) -> Round:
    return Round(
        simulated.number,
        Phase.COLLECTING,
        (),
        CID.decode(simulated.merged),
        simulated.included,
        simulated.metrics.get(terms.metric.name),
        simulated.metrics,
        merged_rounds=simulated.number,
        max_rounds=terms.max_rounds,
    )


def _with_main_metric_first(simulated: SimulatedRound, terms: Manifest) -> SimulatedRound:
    """Return the simulated round with the swarm's main metric first among its metrics, where tables, plots and
    comparisons expect it.
    """
    return replace(
        simulated, metrics=dict(sorted(simulated.metrics.items(), key=lambda item: item[0] != terms.metric.name))
    )


def _with_metrics_formatted_for_display(simulated: SimulatedRound, terms: Manifest) -> SimulatedRound:
    return replace(
        simulated,
        metrics=prefix_script_metric_names(_with_main_metric_first(simulated, terms).metrics, terms.metric.name),
    )


def _end_simulated_script(learner: TrainingScriptProxyLearner, history: History) -> None:
    """Tell a script that the simulation has ended, and let it export the best model as in a real swarm."""
    export_last = learner.export

    def export(which: str, path: Path) -> None:
        if which == "best" and history.best_round != len(history.rounds):
            path.unlink(missing_ok=True)
            history.save(path, "best")
        else:
            export_last(which, path)

    learner.export = export
    last, best = (CID.decode(history.rounds[index].merged) for index in (-1, history.best_round - 1))
    reason = history.stop_reason or "max_rounds"
    result = Result(
        reason, last, best, len(history.rounds), is_best_judged=history.is_best_judged, ended_by=history.ended_by
    )
    learner.notify_swarm_stopped(result)


def train_local_only_baseline(
    learner: TrainingScriptProxyLearner, folder: ProjectDir, terms: Manifest, home: Path
) -> None:
    """Train on local data for as many batches as a swarm member would, and save the best model as a baseline."""
    from swarmp2p.simulation.swarm import simulate

    def report_round(simulated: SimulatedRound) -> None:
        learner.queue_round(_summarize_simulated_round(simulated, terms))
        print_lines(_with_metrics_formatted_for_display(simulated, terms).line(head=simulated.number == 1))

    history = simulate(
        lambda: learner,
        members=1,
        rounds=terms.max_rounds,
        sync_interval=terms.sync_interval,
        on_round=report_round,
        metric=replace(terms.metric, target=None),
    )
    with staging_path(folder / BASELINE_MODEL_FILE) as staged:
        history.save(staged, "best")
        install_output(staged, folder / BASELINE_MODEL_FILE, home, "move aside")
    metrics = dict(history.rounds[history.best_round - 1].metrics)
    save_command_state(home / BASELINE_METRICS_FILE, {"metrics": metrics})
    name = terms.metric.name
    metric_note = f" The model's {name} is {metrics[name]:.3g}." if name in metrics else ""
    print_lines(
        f"Trained a baseline model on local data only, and saved it to "
        f"{os.path.relpath(folder / BASELINE_MODEL_FILE)}.{metric_note}"
    )
    _end_simulated_script(learner, history)


def _warn_if_results_dir_was_written(results: Path) -> None:
    """Warn that a training script started directly with Python has written to the project's real `results/`, because no
    node was there to redirect its output.
    """
    if any(results.glob("*")):
        _log.warning(
            "This test run wrote files to %s/. Delete any checkpoints there before you run `swarmp2p run`. "
            "Otherwise, the training script may resume from those checkpoints. To keep test output separate, "
            "start future test runs "
            "with `swarmp2p run --local-only`.",
            RESULTS_DIR,
        )


class StandaloneTrainingThread:
    """A thread that stands in for the swarm node when a training script is started directly with Python, so that the
    script trains on local data only.
    """

    def __init__(self, folder: ProjectDir, terms: Manifest) -> None:
        self._folder, self._terms = folder, terms
        self._channel_ready: Future[TrainingScriptIpcChannel] = Future()
        self._error: Exception | None = None
        atexit.register(_warn_if_results_dir_was_written, folder / RESULTS_DIR)
        self._thread = threading.Thread(target=self._drive_training, name="swarmp2p-alone", daemon=True)
        self._thread.start()
        self.channel = self._channel_ready.result()

    def _open_channel(
        self, directory: Path, ledgers: PrivacyLedgerService, export: ModelExporter
    ) -> TrainingScriptIpcChannel:
        self._channel_ready.set_result(
            TrainingScriptIpcChannel(directory, render_manifest_toml_for_script(self._terms), ledgers, export)
        )
        return self._channel_ready.result()

    def _drive_training(self) -> None:
        home = self._folder / PEER_HOME_DIR
        try:
            learner = TrainingScriptProxyLearner(
                self._open_channel,
                home / SCRATCH_DIR,
                self._terms,
                timeout=SCRIPT_TIMEOUT_WHILE_DEBUGGING,
                max_starts=1,
            )
            atexit.register(learner.close)  # The script may request the model until it exits.
            train_local_only_baseline(learner, self._folder, self._terms, home)
        except Exception as error:
            self._error = error
            if self._channel_ready.done():
                self._channel_ready.result().connection.hang_up()
            else:
                self._channel_ready.set_exception(error)

    def join(self) -> Exception | None:
        """Wait for the thread to end, and return its error, if any."""
        self._thread.join()
        return self._error


def simulate_swarm_with_script(
    runner: TrainingScriptRunner,
    terms: Manifest,
    *,
    members: int | None,
    partition: str | None,
    seed: int,
    gpus: str | Sequence[int] | None = None,
    **settings: Any,
) -> History:
    """Simulate a swarm with one process of the project's training script for each member.

    Args:
        runner: The member's settings for running scripts.
        terms: The swarm's terms.
        members: The number of members, or `None` for as many as the partition has parts in the script's data.
        partition: The specification of how the data is split among the members.
        seed: The seed of the partition and of the scripts' random generators.
        gpus: The GPUs that the scripts take in turn, as in `simulate`. By default, all GPUs of this machine.
        **settings: Further arguments of `simulate`, which must include `draft` and `on_round`.

    Returns:
        The history of the simulation.
    """
    from swarmp2p.simulation.swarm import simulate

    runner = replace(
        runner, launcher=()
    )  # The members wait for each other, so they cannot be separate jobs in a queue.
    draft = SimulationSettings(settings).draft
    terms = replace(terms, max_rounds=draft.value("rounds"), sync_interval=draft.value("sync_interval"))
    results, learners = runner.clear_trial_output(alone=False), dict[int, TrainingScriptProxyLearner]()
    devices = visible_gpus() if gpus is None else select_gpus(gpus)
    on_round, baselines = settings.pop("on_round"), threading.local()
    repeats, repeat_numbers = dict[int, TrainingScriptProxyLearner](), itertools.count()

    def report_round(simulated: SimulatedRound) -> None:
        for learner in [*learners.values()]:
            learner.queue_round(_summarize_simulated_round(simulated, terms))
        on_round(_with_metrics_formatted_for_display(simulated, terms))

    program = TrainingScriptBundle.read(runner.folder / TRAINING_SCRIPT_DIR)
    require_one_label(program.files)
    with runner.trial(program, terms, approved=runner.has_approved) as make_learner:
        members = members or _count_data_partitions(make_learner, partition, seed)
        merge = {"rule": terms.rule, "apply": terms.apply} | draft.document().get("merge", {})
        if hides_only_sums(merge["rule"]) and (members not in MASKED_SITE_COUNTS or settings.get("leave_one_out")):
            merge["rule"] = settings["rule"] = "weighted_mean"  # Real sites could not mask their sums either.
        elif has_default_masks(terms) or (not terms.founded and kind_of(program.files).has_default_masks):
            if not settings.get("leave_one_out"):  # A study that holds out sites has no masks.
                draft = with_default_masks(draft.without("members"), members, program.files)
            merge["rule"] = draft.document()["merge"]["rule"]
            if uses_secure_aggregation(merge["rule"]):
                settings["rule"] = merge["rule"]

        def learner_for_member(_: Any, member: int | None) -> TrainingScriptProxyLearner:
            part = {"member": member, "members": members, "partition": partition, "seed": seed}
            part |= {name: merge[name] for name in ("rule", "apply")}
            start_learner = partial(
                make_learner,
                part=part,
                keeps_output=runner.has_approved,
                variables={"OMP_NUM_THREADS": "1"},
                gpu_variables=gpu_variables(devices, member or 0, runner.rank_count),
            )
            if member is not None and member not in learners:
                # Each part of a table has its own small groups. Other warnings would only be repeated.
                warns = member == 0 or uses_default_model(program.files)
                learners[member] = start_learner(results=results / str(member), warns=warns)
                return learners[member]
            if settings.get("leave_one_out") and member is not None:
                # A whole swarm runs at once. Each start has its own results, so that it finds no earlier checkpoint.
                if member in repeats:
                    repeats[member].close()
                repeats[member] = start_learner(
                    results=results / _COMPARED_OUTPUT_DIR / f"{member}-{next(repeat_numbers)}"
                )
                return repeats[member]
            if hasattr(baselines, "learner"):  # Baseline learners run one after another in each thread.
                baselines.learner.close()
            name = "all" if member is None else str(member)
            learner = baselines.learner = start_learner(results=results / _COMPARED_OUTPUT_DIR / name)
            return learner

        # Each script selects its own part of its data, so the data here is only the members' indices.
        member_indices = np.arange(members)
        history = simulate(
            learner_for_member,
            member_indices,
            members=members,
            partition=lambda *_: [*member_indices[:, None]],
            on_round=report_round,
            **settings,
        )
        spending = UnchargedSpending(has_disjoint_rows=all(learner.parts for learner in learners.values()))
        for member, learner in learners.items():
            spending.by_member[str(member)] = learner.list_spending(runner.ledger_name)
        for learner in () if history.interrupted else learners.values():
            _end_simulated_script(learner, history)
    history.privacy_spending = spending  # The models in the scripts' own output have cost nothing.
    history.rounds = [_with_main_metric_first(simulated, terms) for simulated in history.rounds]
    return history


def _count_data_partitions(
    make_learner: Callable[..., TrainingScriptProxyLearner], partition: str | None, seed: int
) -> int:
    """Start the training script once to learn into how many simulated members' datasets `partition` splits the data,
    because only the script knows its data.
    """
    part = {"member": 0, "members": None, "partition": partition, "seed": seed}
    with closing(make_learner(part=part, keeps_output=False)) as learner:
        if learner.parts is None:
            raise ConfigError(
                "Cannot partition the data among simulated members, because the training script does not load "
                "the data through swarmp2p.",
                "Read the data with swarmp2p.read_table(), select samples with "
                "swarmp2p.partition_indices(), or omit --partition.",
            )
        return learner.parts
