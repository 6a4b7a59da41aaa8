"""Checks that this machine can run a project's training script. `project.diagnostics.health_checks` has the checks for
a node.
"""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from swarmp2p.common.file_names import INITIAL_MODEL_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.terminal import SCRIPT_OUTPUT_PREFIX
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.summary import DEMO_SWARM_PURPOSE_TEXT
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.programs.program_kinds import kind_in
from swarmp2p.programs.project_dir import DATA_DIR
from swarmp2p.programs.statistics_program import find_final_model
from swarmp2p.programs.study_parameters import VALIDATION_PARAMETER
from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.project.diagnostics.device_check import check_script_devices
from swarmp2p.project.diagnostics.disk_space import check_disk_space
from swarmp2p.project.fits.earlier_recipe import describe_earlier_recipe
from swarmp2p.project.fits.progress import describe_next_fit
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.reviews.program_kinds import kind_of
from swarmp2p.project.reviews.training_data import require_answer
from swarmp2p.sandbox import bubblewrap
from swarmp2p.sandbox.devices import ScriptDevices
from swarmp2p.sandbox.dry_run import TrainingScriptRunner, dry_run_script_on_one_batch
from swarmp2p.sandbox.pretrained_download import fetch_models
from swarmp2p.sandbox.pretrained_models import read_model_list
from swarmp2p.sandbox.site_settings import read_local_sandbox_settings

NO_SANDBOX_MESSAGE = "disabled: the training script can read your private key and files and access the network"


def check_project_training_script(runner: TrainingScriptRunner, terms: Manifest) -> Iterator[CheckResult]:
    """Yield the result of each check of the training script that this member would train with."""
    folder = runner.folder
    try:
        founded = terms.founded
        program = (
            TrainingScriptStore(runner.home).load_active(folder, terms)
            if founded
            else TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR)
        )
    except ConfigError as error:
        yield _error_to_check_result("program", error)
        return
    yield CheckResult(
        "program", f"{', '.join(program.files):.200}{' (the version that the members approved)' * founded}"
    )
    if founded and kind_in(folder.path).runs_once and find_final_model(folder.path, runner.home).exists():
        return  # The program has ended, so its format may be one that is only read.
    model = folder / INITIAL_MODEL_FILE
    yield from _check_script_execution(runner, program, terms, model if founded and model.exists() else None)


def check_sandbox(runner: TrainingScriptRunner) -> CheckResult:
    """Report whether the training script runs in a sandbox, with hints if the sandbox is wanted but unavailable."""
    if not runner.sandboxed:
        return CheckResult("confined", NO_SANDBOX_MESSAGE)
    try:
        problem = runner.sandbox_unavailable_reason()
    except ConfigError as error:
        return _error_to_check_result("sandbox", error)
    if problem is None:
        return CheckResult(
            "confined",
            "the training script cannot access the network or your private key, and can write only to results/",
        )
    return CheckResult("confined", problem[0], (problem[1], bubblewrap.NO_SANDBOX_FLAG_HINT))


def _check_script_execution(
    runner: TrainingScriptRunner,
    program: TrainingScriptBundle,
    terms: Manifest,
    model: Path | None,
    first_model_out: Path | None = None,
    **trial_options: Any,
) -> Iterator[CheckResult]:
    """Yield the results of checking the training script's sandbox, data and devices, and of a test run of the script on
    one batch.
    """
    yield (sandbox_finding := check_sandbox(runner))
    if sandbox_finding.mends:
        return
    names = ", ".join(path.name for path in runner.folder.own_data)
    contents = f"{DATA_DIR}/ contains {names:.200}" if names else f"{DATA_DIR}/ is empty"
    if names and terms.purpose == DEMO_SWARM_PURPOSE_TEXT:
        contents += ", but the project's purpose is a trial on synthetic data. Check whether train.py reads your data"
    yield CheckResult("data", contents)
    try:
        site_devices = [*map(str, read_local_sandbox_settings(runner.folder).devices)] if runner.sandboxed else []
    except ConfigError as error:
        yield _error_to_check_result("sandbox", error)
        return
    if model is not None and describe_earlier_recipe(model):
        model = None  # The script can train only its own initial model.
    warnings, seen = list[str](), list[ScriptDevices]()
    try:
        batch = CheckResult(
            "batch",
            dry_run_script_on_one_batch(
                runner,
                program,
                terms,
                model,
                first_model_out,
                warn=warnings.append,
                on_devices=seen.append,
                **trial_options,
            ),
        )
    except SwarmError as error:
        batch = _error_to_check_result("batch", error)
    if seen:
        yield check_script_devices(seen[0], site_devices, is_job=bool(runner.launcher_command))
    elif runner.sandboxed and not runner.launcher_command:
        yield _describe_devices_in_sandbox(site_devices)
    yield from (CheckResult("links", f"Warning: {warning}") for warning in warnings)
    yield batch


def _error_to_check_result(check_name: str, error: SwarmError) -> CheckResult:
    """Convert an error to the result of a failed check. Lines quoted from the untrusted training script stay in the
    problem text, and never become hints.
    """
    first, *others = str(error.args[0]).rstrip("\n").split("\n")
    problem, separator, hint = (first, "", "") if error.hint else first.partition(". ")
    report = "".join(f"\n  {line}" for line in others if line.startswith(SCRIPT_OUTPUT_PREFIX))
    hints = [hint, *(line for line in others if not line.startswith(SCRIPT_OUTPUT_PREFIX)), error.hint]
    return CheckResult(
        check_name,
        problem + separator.strip() + report,
        (*filter(None, hints),) or ("Fix this problem and try again.",),
    )


def _describe_devices_in_sandbox(site_devices: list[str]) -> CheckResult:
    """List the devices that the sandbox offers, for a script that has failed before it could report what it sees."""
    devices = [*bubblewrap.gpu_devices(), *site_devices]
    return CheckResult(
        "devices",
        f"the training script can access {', '.join(devices)}"
        if devices
        else "no GPU is visible to the training script",
    )


def can_check_before_approval(runner: TrainingScriptRunner, program: TrainingScriptBundle) -> bool:
    """Return whether `require_runnable_script` may be called before the operator has approved another party's script.

    Nothing runs without a sandbox before the approval, and no pretrained model is downloaded.
    """
    return runner.sandboxed and not read_model_list(program.files)


def require_runnable_script(
    runner: TrainingScriptRunner,
    program: TrainingScriptBundle,
    terms: Manifest,
    model: Path | None,
    report: Callable[[str], None],
    first: Path | None = None,
    study_sites: Sequence[str] = (),
    **trial_options: Any,
) -> None:
    """Fetch the pretrained models of the training script `program`, check that this machine can run the script, and
    report the result of each check.

    Args:
        runner: The project directory and the settings for running the script.
        program: The training script to check.
        terms: The swarm's agreed settings.
        model: The swarm's initial model, which the script has to match and starts from, or None if there is none yet.
        report: Prints the result of one check.
        first: The file to which the script's initial model is written, if any.
        study_sites: The IDs of the sites, if the script belongs to a study.
        **trial_options: Further arguments of `dry_run_script_on_one_batch`.

    Raises:
        ConfigError: If a model cannot be fetched, and after the first check that fails.
    """
    if model is not None and (problem := describe_earlier_recipe(model)):
        raise ConfigError(problem, describe_next_fit(runner.folder.path))
    if not trial_options.get("params", {}).get(VALIDATION_PARAMETER):  # A validation site sends no sums.
        if study_sites:
            require_answer(runner.folder, program, terms)
        for notice in kind_of(program).data_notices(runner.folder, program, terms, study_sites):
            report(notice)
    fetch_models(read_model_list(program.files), runner.folder, runner.home, report)
    for group in (
        [check_disk_space(terms, runner.home)] if terms.size else [],
        _check_script_execution(runner, program, terms, model, first, **trial_options),
    ):
        for finding in group:
            report(str(finding))
            if finding.mends:
                raise ConfigError(
                    f"The project in {runner.folder.path} is not ready for training: see the check marked FAIL above.",
                    "Fix the problem, then run the same command again. Nothing was signed, and no data has left "
                    "this machine.",
                )
