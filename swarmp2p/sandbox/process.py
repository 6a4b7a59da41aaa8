"""The child process of one run of a training script."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from swarmp2p.common.child_environment import PEER_CONNECTION_ENV_VAR
from swarmp2p.common.file_names import PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.common.terminal import SCRIPT_OUTPUT_PREFIX, print_lines
from swarmp2p.ml.tabular.site_schema import APPTAINER
from swarmp2p.programs.earlier_fits import count_earlier_fits
from swarmp2p.programs.project_dir import DATA_DIR, RESULTS_DIR, ProjectDir
from swarmp2p.sandbox import apptainer, bubblewrap, host_paths, launch_plan
from swarmp2p.sandbox.bytecode_cache import use_bytecode_cache
from swarmp2p.sandbox.host_channel import (
    ModelExporter,
    PrivacyLedgerService,
    ScriptFailure,
    TrainingScriptIpcChannel,
    exchange_directories,
)
from swarmp2p.sandbox.ipc import ChannelClosedError
from swarmp2p.sandbox.output_directory import SyncedResultsDirectoryCopy, recover_script_output_after_crash
from swarmp2p.sandbox.site_settings import read_local_sandbox_settings
from swarmp2p.sandbox.supervisor import LimitViolation, Sandbox
from swarmp2p.sandbox.untrusted_output import prefixed_script_output_lines, sanitize_line

SANDBOX_RESULTS_COPIES_DIR = "output"
"""The directory in a home that holds the private copies of results/."""
PRINT_RATE_LIMIT_WINDOW = 3600.0
"""Seconds over which printed output is counted against its limit."""
SCRIPT_EXIT_TIMEOUT = 10.0
"""Seconds to wait for a script that has disconnected to exit and report why."""
MAX_RECENT_OUTPUT_LINES = 30
"""The number of the script's most recent output lines that are kept for error reports."""


@dataclass(frozen=True, slots=True)
class ScriptRunConfig:
    """The configuration with which a member runs its training script."""

    folder: ProjectDir
    files: Path
    """The unmodifiable copy of the script's files, which the script sees as `program/`."""
    bytecode: Path
    """The bytecode cache of a sandboxed script. No other script reads it."""
    packages: Path | None = None
    sandboxed: bool = True
    home: Path | None = None
    """The peer's home, if it is not the project directory's default home."""
    say: Callable[[str], None] | None = None
    """A function that receives each line the script prints, with a marker. With `None`, output is shown only on failure."""
    warns: bool = False
    """Whether to show the script's warnings even if `say` is `None`."""
    part: Mapping[str, Any] | None = None
    """In a simulation, the partition of the data that this script gets."""
    params: Mapping[str, Any] = field(default_factory=dict)
    """The values that `swarmp2p.run_config()` returns in the script."""
    site: Mapping[str, Any] | None = None
    """For built-in analyses in a real swarm, this site's `index` among the founders, its `name` and a `secret`."""
    new_rows: Path | None = None
    """The real path of the table to predict for, if the script is started for a prediction."""
    results: Path | None = None
    """The directory that the script sees as `results/`, if it is not the project's own."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """Default environment variables for the script. Values that the peer passes on take precedence."""
    approved: bool = True
    """Whether this site has approved the script. If not, the tighter limits of a dry run apply."""
    keeps_output: bool = True
    """If false, the script starts with an empty results/, which is discarded at the end."""
    warn: Callable[[str], None] = lambda warning: None
    """A function that receives warnings about data that the sandbox hides, or exposes without a link in `data/`."""
    models: Path | None = None
    """A Hugging Face cache that holds only the pretrained models that the script lists, if it lists any."""
    gpu_variables: Mapping[str, str] = field(default_factory=dict)
    """In a simulation, the environment variables that select this script's GPUs. They replace the peer's own values."""
    ranks: int = 1
    """The number of processes that run the script together, in one sandbox."""

    @property
    def output_root(self) -> Path:
        """The directory that holds the private copies of `results/`."""
        return (self.home or self.folder / PEER_HOME_DIR) / SANDBOX_RESULTS_COPIES_DIR


@dataclass(frozen=True, slots=True)
class ScriptExit:
    """The way in which a script's process has ended."""

    code: int | None
    """The exit code, or `None` if the process is still running."""
    has_started: bool = True
    """Whether the sandbox got as far as starting the script's interpreter."""


def check_sandbox_engine(folder: ProjectDir) -> tuple[str, str] | None:
    """Return the reason why this machine cannot run the sandbox that a site has chosen, with a hint, or None if it can."""
    if read_local_sandbox_settings(folder).engine == APPTAINER:
        return apptainer.unavailable_reason()
    return bubblewrap.sandbox_unavailable_reason()


class SupervisedScript:
    """A training script that runs as a child process on this machine, in its sandbox if it has one.

    Args:
        config: The script's configuration.
        folder: The directory of the script's channel.
        sockets: The script's ends of the channel's sockets, which are closed once the script has them.
        on_output: A function that receives each line that the script prints.
        on_exit: A function that is called when the script has ended and its output is saved.
        results_copy: The sandbox's copy of `results/`, if another process keeps it synchronized.
    """

    def __init__(
        self,
        config: ScriptRunConfig,
        folder: Path,
        sockets: Sequence[socket.socket],
        on_output: Callable[[str], None],
        on_exit: Callable[[], None],
        results_copy: Path | None = None,
    ) -> None:
        self._config, self.folder, self.script_sockets, self._results_copy = config, folder, sockets, results_copy
        self.input_dir, self.output_dir = exchange_directories(folder)
        self._on_output, self._on_exit = on_output, on_exit
        self.ended = threading.Event()
        self._sandbox: Sandbox | None = None
        self._kill_lock = threading.Lock()
        self._process_group: int | None = None
        started: Future[subprocess.Popen[bytes]] = Future()
        # Bubblewrap exits with the thread that started it, so start it from a thread that outlives it.
        threading.Thread(target=self._run_process, args=(started,), name="swarmp2p-keeper", daemon=True).start()
        self._process = started.result()

    @property
    def violation(self) -> LimitViolation | None:
        """The problem and the hint for the limit that made the sandbox stop the script, if any."""
        return None if self._sandbox is None else self._sandbox.violation

    def wait_for_exit(self) -> ScriptExit:
        """Wait briefly for a script that has disconnected to end, and return how it has ended."""
        if not self.ended.wait(SCRIPT_EXIT_TIMEOUT) and self._process_group is None:
            self.ended.wait()  # The script has ended, and its last results are being copied.
        has_started = self._sandbox is None or self._sandbox.has_started or not self.ended.is_set()
        return ScriptExit(self._process.returncode, has_started)

    def _run_process(self, started: "Future[subprocess.Popen[bytes]]") -> None:
        """Start the script, wait for it to exit, and then clean up its workers and its sandbox."""
        cache_lock = ExitStack()
        try:
            cache_lock.enter_context(use_bytecode_cache(self._config.bytecode))
            process = self._spawn()
        except BaseException as error:
            cache_lock.close()
            if self._sandbox is not None:
                self._sandbox.close()
            started.set_exception(error)
            return
        finally:
            for end in self.script_sockets:
                end.close()
        self._process_group = process.pid
        started.set_result(process)
        try:
            if self._sandbox is not None:
                self._sandbox.supervise(process.pid, self.kill)
            output_reader = threading.Thread(
                target=self._read_output, args=(process.stdout,), name="swarmp2p-printed", daemon=True
            )
            output_reader.start()
            # WNOWAIT keeps the process ID reserved until the script's workers are killed.
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            self.kill()
            with self._kill_lock:
                self._process_group = None
            process.wait()
            output_reader.join(1.0)
            if self._sandbox is not None:
                self._sandbox.close()
        finally:
            cache_lock.close()
            self._on_exit()
            self.ended.set()

    def _spawn(self) -> "subprocess.Popen[bytes]":
        config, socket_fds = self._config, [end.fileno() for end in self.script_sockets]
        folder, results = config.folder, config.results or config.folder / RESULTS_DIR
        for path in (folder / DATA_DIR, folder / RESULTS_DIR, results):
            path.mkdir(parents=True, exist_ok=True)
        script_settings: dict[str, Any] = {"sockets": socket_fds, "part": config.part, "confined": config.sandboxed}
        script_settings |= {"params": config.params, "site": config.site, "ranks": config.ranks}
        script_settings["earlier_fits"] = count_earlier_fits(config.home or folder / PEER_HOME_DIR)
        if config.new_rows is not None:  # The script is not told where other files of this machine are.
            script_settings["new_rows"] = [path.name for path in folder.own_data if path.resolve() == config.new_rows]
        variables = {
            **config.variables,
            **bubblewrap.script_environment_variables(read_local_sandbox_settings(folder).variables),
            **config.gpu_variables,
        }
        if config.models is not None:
            models = launch_plan.SANDBOX_PRETRAINED_MODELS_DIR if config.sandboxed else config.models
            variables["HF_HUB_CACHE"] = str(models)
        command = [sys.executable, "-P", "-m", "swarmp2p.sandbox.runner"]
        if config.sandboxed:
            sandbox_plan = launch_plan.plan_sandbox(
                folder, config.home or folder / PEER_HOME_DIR, has_models=config.models is not None
            )
            sandbox = self._sandbox = self._prepare_sandbox(sandbox_plan, results)
            working_dir, packages, imports = (
                folder.path,
                config.packages and launch_plan.SANDBOX_PYTHON_PACKAGES_DIR,
                [*sandbox_plan.import_path],
            )
            limit_messages = {
                key: sandbox.limits.exceeded_message(key) for key in ("fileSize", "tmp", "sharedMemory", "processes")
            }
            script_settings |= {
                "read": launch_plan.SCRIPT_INPUT_EXCHANGE_DIR,
                "written": launch_plan.SCRIPT_OUTPUT_EXCHANGE_DIR,
                "bytecode": launch_plan.BYTECODE_DIR,
                "limits": limit_messages,
            }
            variables |= launch_plan.SANDBOX_ONLY_ENV_VARS
        else:
            working_dir = self._make_unsandboxed_workdir(results)
            packages = config.packages and str(config.packages)
            imports = [*filter(os.path.isabs, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
            imports += map(str, [*host_paths.site_packages_directories(), host_paths.SWARMP2P_PACKAGE_DIRECTORY.parent])
            script_settings |= {"read": str(self.input_dir), "written": str(self.output_dir)}
            variables["HOME"] = str(self.output_dir)
        variables[PEER_CONNECTION_ENV_VAR] = json.dumps(script_settings | {"packages": packages})
        variables["PYTHONPATH"] = os.pathsep.join([str(packages), *imports] if packages else imports)
        options: dict[str, Any] = {"cwd": working_dir, "start_new_session": True}
        options |= {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        if self._sandbox is not None:
            return self._sandbox.start(command, variables, socket_fds, **options)
        return subprocess.Popen(command, env=variables, pass_fds=socket_fds, **options)

    def _prepare_sandbox(self, sandbox_plan: launch_plan.SandboxPlan, results: Path) -> Sandbox:
        config, view = self._config, sandbox_plan.scan()
        for warning in view.warnings():
            config.warn(warning)
        private = {str(config.folder / TRAINING_SCRIPT_DIR): config.files, launch_plan.BYTECODE_DIR: config.bytecode}
        private |= {
            launch_plan.SCRIPT_INPUT_EXCHANGE_DIR: self.input_dir,
            launch_plan.SCRIPT_OUTPUT_EXCHANGE_DIR: self.output_dir,
        }
        private |= {launch_plan.SANDBOX_PYTHON_PACKAGES_DIR: config.packages} if config.packages else {}
        private |= {launch_plan.SANDBOX_PRETRAINED_MODELS_DIR: config.models} if config.models else {}
        output = None
        if self._results_copy is not None:
            private[str(config.folder / RESULTS_DIR)] = self._results_copy
        elif config.keeps_output:
            output = SyncedResultsDirectoryCopy.create(config.output_root, results)
        return Sandbox(sandbox_plan, view, sandbox_plan.limits(trial=not config.approved), private, self.folder, output)

    def _make_unsandboxed_workdir(self, results: Path) -> Path:
        """Make the working directory of a script that runs without a sandbox."""
        config, working_dir = self._config, self.folder / "folder"
        working_dir.mkdir()
        if config.keeps_output:
            recover_script_output_after_crash(config.output_root)
        else:
            (results := self.folder / RESULTS_DIR).mkdir()
        for name, path in {
            TRAINING_SCRIPT_DIR: config.files,
            DATA_DIR: config.folder / DATA_DIR,
            RESULTS_DIR: results,
        }.items():
            (working_dir / name).symlink_to(path)
        return working_dir

    def _read_output(self, output: IO[bytes]) -> None:
        printed, period_end = 0, time.monotonic() + PRINT_RATE_LIMIT_WINDOW
        with output:
            while data := output.readline(1 << 14):
                if time.monotonic() > period_end:
                    printed, period_end = 0, time.monotonic() + PRINT_RATE_LIMIT_WINDOW
                printed += len(SCRIPT_OUTPUT_PREFIX) + len(data)
                if self._sandbox is not None and printed > self._sandbox.limits["printed"]:
                    self._sandbox.violation = self._sandbox.violation or self._sandbox.limits.exceeded_message(
                        "printed"
                    )
                    self.kill()
                    return
                # For a progress bar, keep only what a terminal would finally show.
                self._on_output(data.decode(errors="replace").rstrip("\r\n").rpartition("\r")[2])

    def kill(self) -> None:
        """Kill the script's process group. In a sandbox, killing its first process ends all processes inside it."""
        with self._kill_lock, suppress(ProcessLookupError, PermissionError):
            if self._process_group is not None:
                os.killpg(self._process_group, signal.SIGKILL)

    def before_request(self) -> None:
        """Synchronize `results/`, and raise `ChannelClosedError` if the script has exceeded a limit."""
        if self._sandbox is not None:
            self._sandbox.before_request()
            if self._sandbox.violation is not None:
                self.kill()
                raise ChannelClosedError


class ReportingScriptChannel(TrainingScriptIpcChannel):
    """A `TrainingScriptIpcChannel` that shows its script's output and explains why the script has ended.

    The arguments after `config` are those of `TrainingScriptIpcChannel`.
    """

    def __init__(
        self, config: ScriptRunConfig, folder: Path, terms: str, ledgers: PrivacyLedgerService, export: ModelExporter
    ) -> None:
        super().__init__(folder, terms, ledgers, export)
        self._config = config
        self._recent_output: deque[str] = deque(maxlen=MAX_RECENT_OUTPUT_LINES)

    def _show_output(self, text: str) -> None:
        self._recent_output.append(text)
        with suppress(OSError, ValueError):  # The output stream may have been closed.
            if self._config.say is not None:
                for line in prefixed_script_output_lines(text):
                    self._config.say(line)
            elif self._config.warns and text.startswith("WARNING: "):
                print_lines(*prefixed_script_output_lines(text), file=sys.stderr)

    def _explain_exit(self, ending: ScriptExit) -> ScriptFailure:
        code, failure = ending.code, self.failure
        if not ending.has_started:  # No code of the script has run, so these lines are from the sandbox or Python.
            cause = sanitize_line(" ".join([*self._recent_output][-3:]), 500).rstrip(".") or f"exit code {code}"
            hint = (
                "The training script is not at fault. "
                f"Check the links in {DATA_DIR}/ and the paths in {DATA_DIR}/own.toml."
            )
            return ScriptFailure(f"The sandbox could not start: {cause}.", hint, False)
        if failure is not None and not failure.retryable:
            return failure
        if self._config.say is None and self._recent_output:
            print_lines(*prefixed_script_output_lines("\n".join([*self._recent_output])), file=sys.stderr)
        if failure is not None:
            return failure
        if not code:
            script_hint = (
                "Make the script train with SwarmCallback(model=…) or call run_learner(learner). See "
                "docs/guides/training/training-script.md."
            )
            return ScriptFailure(
                "The training script exited without participating in the swarm until the last round.",
                script_hint,
                code is None,
            )
        if code in (-signal.SIGKILL, 128 + signal.SIGKILL):
            return ScriptFailure(
                "The training script was killed (SIGKILL).",
                "Check its memory usage. The operating system kills processes when memory runs out.",
            )
        return ScriptFailure(f"The training script exited with code {code}.", "See the script's output above.")


class ScriptProcess(ReportingScriptChannel):
    """A channel that starts its training script as a child process and supervises it."""

    def __init__(
        self, config: ScriptRunConfig, folder: Path, terms: str, ledgers: PrivacyLedgerService, export: ModelExporter
    ) -> None:
        super().__init__(config, folder, terms, ledgers, export)
        try:
            self._script = SupervisedScript(
                config, folder, self.script_sockets, self._show_output, self.connection.hang_up
            )
        except BaseException:
            super().close()
            raise

    def _record_violation(self) -> None:
        if self._script.violation is not None:
            self.failure = ScriptFailure(*self._script.violation, retryable=False)

    def before_request(self) -> None:
        self._script.before_request()

    def wait(self, seconds: float) -> bool:
        has_ended = self._script.ended.wait(seconds)
        self._record_violation()
        return has_ended

    def diagnose_failure(self) -> ScriptFailure:
        ending = self._script.wait_for_exit()
        self._record_violation()
        return self._explain_exit(ending)

    def close(self) -> None:
        self._script.kill()
        self._script.ended.wait()
        super().close()
