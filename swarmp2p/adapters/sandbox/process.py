"""The child process of one run of a training script."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from swarmp2p.adapters.sandbox import bubblewrap, host_paths, launch_plan
from swarmp2p.adapters.sandbox.bytecode_cache import use_bytecode_cache
from swarmp2p.adapters.sandbox.host_channel import (
    ModelExporter,
    PrivacyLedgerService,
    ScriptFailure,
    TrainingScriptIpcChannel,
)
from swarmp2p.adapters.sandbox.ipc import PEER_CONNECTION_ENV_VAR, ChannelClosedError
from swarmp2p.adapters.sandbox.output_directory import SyncedResultsDirectoryCopy, recover_script_output_after_crash
from swarmp2p.adapters.sandbox.site_settings import read_local_sandbox_settings
from swarmp2p.adapters.sandbox.supervisor import Sandbox
from swarmp2p.adapters.sandbox.untrusted_output import SCRIPT_OUTPUT_PREFIX, prefixed_script_output_lines, sanitize_line
from swarmp2p.common.project_dir import DATA_DIR, PEER_HOME_DIR, RESULTS_DIR, TRAINING_SCRIPT_DIR, ProjectDir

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
    """The values that `swarmp2p.params()` returns in the script."""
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
    ranks: int = 1
    """The number of processes that run the script together, in one sandbox."""


class ScriptProcess(TrainingScriptIpcChannel):
    """A `TrainingScriptIpcChannel` that starts the training script as a child process and supervises it.

    The arguments after `config` are those of `TrainingScriptIpcChannel`.
    """

    def __init__(
        self, config: ScriptRunConfig, folder: Path, terms: str, ledgers: PrivacyLedgerService, export: ModelExporter
    ) -> None:
        super().__init__(folder, terms, ledgers, export)
        self._config = config
        self._recent_output: deque[str] = deque(maxlen=MAX_RECENT_OUTPUT_LINES)
        self._ended = threading.Event()
        self._sandbox: Sandbox | None = None
        self._has_started = True
        self._kill_lock = threading.Lock()
        self._process_group: int | None = None
        started: Future[subprocess.Popen[bytes]] = Future()
        # Bubblewrap exits with the thread that started it, so start it from a thread that outlives it.
        threading.Thread(target=self._run_process, args=(started,), name="swarmp2p-keeper", daemon=True).start()
        try:
            self._process = started.result()
        except BaseException:
            super().close()
            raise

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
                self._sandbox.supervise(process.pid, self._kill)
            output_reader = threading.Thread(
                target=self._read_output, args=(process.stdout,), name="swarmp2p-printed", daemon=True
            )
            output_reader.start()
            if hasattr(os, "waitid"):  # WNOWAIT keeps the process ID reserved until the script's workers are killed.
                os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            else:  # macOS lacks `waitid` before Python 3.13.
                process.wait()
            self._kill()
            with self._kill_lock:
                self._process_group = None
            process.wait()
            output_reader.join(1.0)
            if self._sandbox is not None:
                self._has_started = self._sandbox.close()
                if self._sandbox.violation is not None:
                    self.failure = ScriptFailure(*self._sandbox.violation, retryable=False)
        finally:
            cache_lock.close()
            self.connection.hang_up()
            self._ended.set()

    def _spawn(self) -> "subprocess.Popen[bytes]":
        config, socket_fds = self._config, [end.fileno() for end in self.script_sockets]
        folder, results = config.folder, config.results or config.folder / RESULTS_DIR
        for path in (folder / DATA_DIR, folder / RESULTS_DIR, results):
            path.mkdir(parents=True, exist_ok=True)
        script_settings: dict[str, Any] = {"sockets": socket_fds, "part": config.part, "confined": config.sandboxed}
        script_settings |= {"params": config.params, "site": config.site, "ranks": config.ranks}
        if config.new_rows is not None:  # The script is not told where other files of this machine are.
            script_settings["new_rows"] = [path.name for path in folder.own_data if path.resolve() == config.new_rows]
        variables = {
            **config.variables,
            **bubblewrap.script_environment_variables(read_local_sandbox_settings(folder).variables),
        }
        if config.models is not None:
            models = launch_plan.SANDBOX_PRETRAINED_MODELS_DIR if config.sandboxed else config.models
            variables["HF_HUB_CACHE"] = str(models)
        command = [sys.executable, "-P", "-m", "swarmp2p.adapters.sandbox.runner"]
        with ExitStack() as stack:
            if config.sandboxed:
                sandbox_plan = launch_plan.plan_sandbox(
                    folder, config.home or folder / PEER_HOME_DIR, has_models=config.models is not None
                )
                sandbox = self._sandbox = self._prepare_sandbox(sandbox_plan, results)
                command, descriptors = sandbox.build_command(command, stack)
                working_dir, packages, imports = (
                    folder.path,
                    config.packages and launch_plan.SANDBOX_PYTHON_PACKAGES_DIR,
                    [*sandbox_plan.import_path],
                )
                limit_messages = {
                    key: sandbox.limits.exceeded_message(key)
                    for key in ("fileSize", "tmp", "sharedMemory", "processes")
                }
                script_settings |= {
                    "read": launch_plan.SCRIPT_INPUT_EXCHANGE_DIR,
                    "written": launch_plan.SCRIPT_OUTPUT_EXCHANGE_DIR,
                    "bytecode": launch_plan.BYTECODE_DIR,
                    "limits": limit_messages,
                }
                variables |= launch_plan.SANDBOX_ONLY_ENV_VARS
            else:
                working_dir, packages, descriptors = (
                    self._make_unsandboxed_workdir(results),
                    config.packages and str(config.packages),
                    [],
                )
                imports = [*filter(os.path.isabs, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
                imports += map(
                    str, [*host_paths.site_packages_directories(), host_paths.SWARMP2P_PACKAGE_DIRECTORY.parent]
                )
                script_settings |= {"read": str(self.input_dir), "written": str(self.output_dir)}
                variables["HOME"] = str(self.output_dir)
            variables[PEER_CONNECTION_ENV_VAR] = json.dumps(script_settings | {"packages": packages})
            variables["PYTHONPATH"] = os.pathsep.join([str(packages), *imports] if packages else imports)
            return subprocess.Popen(
                command, cwd=working_dir, env=variables, pass_fds=[*socket_fds, *descriptors], start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            )  # fmt: skip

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
        output = SyncedResultsDirectoryCopy.create(self._output_root, results) if config.keeps_output else None
        return Sandbox(sandbox_plan, view, sandbox_plan.limits(trial=not config.approved), private, self.folder, output)

    def _make_unsandboxed_workdir(self, results: Path) -> Path:
        """Make the working directory of a script that runs without a sandbox."""
        config, working_dir = self._config, self.folder / "folder"
        working_dir.mkdir()
        if config.keeps_output:
            recover_script_output_after_crash(self._output_root)
        else:
            (results := self.folder / RESULTS_DIR).mkdir()
        for name, path in {
            TRAINING_SCRIPT_DIR: config.files,
            DATA_DIR: config.folder / DATA_DIR,
            RESULTS_DIR: results,
        }.items():
            (working_dir / name).symlink_to(path)
        return working_dir

    @property
    def _output_root(self) -> Path:
        return (self._config.home or self._config.folder / PEER_HOME_DIR) / SANDBOX_RESULTS_COPIES_DIR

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
                    self._kill()
                    return
                # For a progress bar, keep only what a terminal would finally show.
                text = data.decode(errors="replace").rstrip("\r\n").rpartition("\r")[2]
                self._recent_output.append(text)
                with suppress(OSError, ValueError):  # The output stream may have been closed.
                    if self._config.say is not None:
                        for line in prefixed_script_output_lines(text):
                            self._config.say(line)
                    elif self._config.warns and text.startswith("WARNING: "):
                        print(*prefixed_script_output_lines(text), sep="\n", file=sys.stderr, flush=True)

    def _kill(self) -> None:
        """Kill the script's process group. In a sandbox, killing bubblewrap ends all processes inside it."""
        with self._kill_lock, suppress(ProcessLookupError, PermissionError):
            if self._process_group is not None:
                os.killpg(self._process_group, signal.SIGKILL)

    def before_request(self) -> None:
        if self._sandbox is not None:
            self._sandbox.before_request()
            if self._sandbox.violation is not None:
                self._kill()
                raise ChannelClosedError

    def wait(self, seconds: float) -> bool:
        return self._ended.wait(seconds)

    def diagnose_failure(self) -> ScriptFailure:
        if not self.wait(SCRIPT_EXIT_TIMEOUT) and self._process_group is None:
            self._ended.wait()  # The script has ended, and its last results are being copied.
        code, failure = self._process.returncode, self.failure
        if not self._has_started:  # No code of the script has run, so these lines are from bubblewrap or Python.
            cause = sanitize_line(" ".join([*self._recent_output][-3:]), 500).rstrip(".") or f"exit code {code}"
            hint = (
                "The training script is not at fault. "
                f"Check the links in {DATA_DIR}/ and the paths in {DATA_DIR}/own.toml."
            )
            return ScriptFailure(f"The sandbox could not start: {cause}.", hint, False)
        if failure is not None and not failure.retryable:
            return failure
        if self._config.say is None and self._recent_output:
            print(
                *prefixed_script_output_lines("\n".join([*self._recent_output])), sep="\n", file=sys.stderr, flush=True
            )
        if failure is not None:
            return failure
        if not code:
            script_hint = (
                "Make the script train with SwarmCallback(model=…) or call take_part(learner). See "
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

    def close(self) -> None:
        self._kill()
        self._ended.wait()
        super().close()
