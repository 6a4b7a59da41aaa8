"""The node's side of a training script that a launcher, such as `srun`, runs as a job on a compute node."""

import os
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.job_status import JobStatusFile
from swarmp2p.programs.project_dir import RESULTS_DIR
from swarmp2p.sandbox.host_channel import ModelExporter, PrivacyLedgerService, ScriptFailure
from swarmp2p.sandbox.ipc import ChannelClosedError, JsonIpcMessage
from swarmp2p.sandbox.job_protocol import (
    SHARED_FILE_SYSTEM_PROOF_FILE,
    FramedStreams,
    encode_config,
    installation_fingerprint,
)
from swarmp2p.sandbox.limits import EffectiveResourceLimits
from swarmp2p.sandbox.output_directory import SyncedResultsDirectoryCopy
from swarmp2p.sandbox.process import SCRIPT_EXIT_TIMEOUT, ReportingScriptChannel, ScriptExit, ScriptRunConfig
from swarmp2p.sandbox.site_settings import read_local_sandbox_settings
from swarmp2p.sandbox.supervisor import OutputSupervisor
from swarmp2p.sandbox.untrusted_output import sanitize_line
from swarmp2p.sandbox.watchdog import ResourceLimitWatchdog

CANCEL_TIMEOUT = 10.0
"""Seconds that a launcher has to cancel its job before it is killed."""
RESUBMISSION_DELAY = 30.0
"""Seconds to wait before a launcher that has worked before, but has just failed, is tried again."""
LAUNCHER_OUTPUT_PREFIX = "[launcher] "
_GUARD_SCRIPT = 'read launcher || exit; read _; kill -s TERM -- "-$launcher"'
"""A shell script that cancels the job when its input closes, which happens even if the node is killed."""
_GUIDE = "docs/guides/operations/clusters.md"


@dataclass(slots=True)
class JobLauncher:
    """A site's launcher, for the consecutive jobs of one training script.

    Attributes:
        command: The words that precede the program to run on the compute node.
        report: A function that shows a message about a job to the user.
        status_home: The home directory in which the state of the job is published, if any.
        has_worked: Whether the launcher has started a job before.
    """

    command: tuple[str, ...]
    report: Callable[[str], None]
    status_home: Path | None = None
    has_worked: bool = False


def describe_enclosing_slurm_job(command: Sequence[str], variables: Mapping[str, str]) -> str | None:
    """Return a warning if `command` would run inside the node's own Slurm job without saying so."""
    job = variables.get("SLURM_JOB_ID")
    if not job or Path(command[0]).name != "srun" or any(word.startswith("--jobid") for word in command):
        return None
    return (
        f"Warning: swarmp2p runs inside a Slurm job, so srun starts a step of job {job}, with that job's GPUs and time "
        f"limit. To submit new jobs, start swarmp2p outside a job, or unset the job's SLURM_* variables."
    )


class ScriptJob(ReportingScriptChannel):
    """A channel that submits its training script as a cluster job. The constructor does not wait for the job to start.

    The node keeps the script's copy of `results/` on the shared file system, so no output depends on how the job ends.
    The arguments after `launcher` are those of `ReportingScriptChannel`.

    Raises:
        ConfigError: If the launcher cannot be started, or another node already has a job for this home directory.
    """

    is_local = False

    def __init__(
        self,
        launcher: JobLauncher,
        config: ScriptRunConfig,
        folder: Path,
        terms: str,
        ledgers: PrivacyLedgerService,
        export: ModelExporter,
    ) -> None:
        super().__init__(config, folder, terms, ledgers, export)
        self._launcher, self._cleanup, self._name = launcher, ExitStack(), "The job"
        self._launcher_output: deque[str] = deque(maxlen=5)
        self._launched, self._ended, self._canceled = threading.Event(), threading.Event(), threading.Event()
        self._request: JsonIpcMessage = {"config": encode_config(config), "folder": str(folder.absolute())}
        self._has_greeted = False
        self._ending: JsonIpcMessage = {}
        self._job_failure: ScriptFailure | None = None
        self._status: JobStatusFile | None = None
        self._supervisor: OutputSupervisor | None = None
        try:
            self._prepare()
            self._process = self._submit()
        except BaseException:
            self._cleanup.close()
            super().close()
            raise
        assert self._process.stdin is not None
        self._streams = FramedStreams(self._process.stdin, self.script_sockets, self.output_dir)
        threading.Thread(target=self._follow_job, name="swarmp2p-job", daemon=True).start()

    def _prepare(self) -> None:
        config = self._config
        for end in self.script_sockets:
            self._cleanup.callback(end.close)
        if self._launcher.status_home is not None:
            self._status = JobStatusFile(self._launcher.status_home)
            self._cleanup.callback(self._status.close)
        self._request |= {"results": None, "proof": secrets.token_hex(16)}
        (self.folder / SHARED_FILE_SYSTEM_PROOF_FILE).write_text(self._request["proof"])
        installation_fingerprint()  # It is cached now, so that an upgrade while the job is queued is noticed.
        if config.sandboxed and config.keeps_output:
            limits = EffectiveResourceLimits(read_local_sandbox_settings(config.folder).limits, not config.approved)
            output = SyncedResultsDirectoryCopy.create(
                config.output_root, config.results or config.folder / RESULTS_DIR
            )
            self._supervisor = OutputSupervisor(ResourceLimitWatchdog(limits, output.path, ()), output)
            self._cleanup.callback(self._supervisor.close)
            self._request["results"] = str(output.path.absolute())

    def _submit(self) -> "subprocess.Popen[bytes]":
        # In sessions of their own, the processes do not get the terminal's Ctrl-C, which srun would only report.
        guard = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD_SCRIPT], stdin=subprocess.PIPE, bufsize=0, start_new_session=True
        )
        self._cleanup.enter_context(guard)
        self._cleanup.callback(guard.kill)
        words = self._launcher.command
        variables = environment_without_node_secrets()  # The scheduler stores the job's environment.
        if notice := describe_enclosing_slurm_job(words, variables):
            self._announce(notice)
        try:
            process = subprocess.Popen(
                [*words, sys.executable, "-P", "-m", "swarmp2p.sandbox.job_agent"], env=variables,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True,
                cwd=self._config.folder.path,
            )  # fmt: skip
        except OSError as error:
            raise ConfigError(
                f"Cannot run the launcher {words[0]}: {error.strerror}.",
                f"Run swarmp2p on a machine that can submit jobs, or correct the launcher. See {_GUIDE}.",
            ) from None
        assert guard.stdin is not None
        guard.stdin.write(b"%d\n" % process.pid)
        return process

    def _announce(self, message: str, status: str | None = None) -> None:
        if status is not None and self._status is not None:
            self._status.publish(status)
        with suppress(OSError, ValueError):  # The output stream may have been closed.
            self._launcher.report(message)

    def _follow_job(self) -> None:
        """Serve the job until its launcher has exited, and then save its output and record why it has ended."""
        process = self._process
        assert process.stdout is not None
        try:
            self._announce(f"The training script's job is queued: {shlex.join(self._launcher.command)}", "queued")
            errors = threading.Thread(target=self._read_errors, args=(process.stderr,), daemon=True)
            errors.start()
            try:
                self._streams.receive(process.stdout, self._on_message, self._on_launcher_output)
            except (ValueError, KeyError):
                self._fail("The launcher has garbled the job's output.", f"Use a launcher as described in {_GUIDE}.")
            with process.stdout, suppress(subprocess.TimeoutExpired):
                process.wait(CANCEL_TIMEOUT)
            self._signal_launcher(signal.SIGKILL)
            process.wait()
            errors.join(1.0)
        finally:
            self._hang_up()
            with suppress(OSError):
                assert process.stdin is not None
                process.stdin.close()
            try:
                self._cleanup.close()
                self._record_ending()
            finally:
                self._launched.set()
                self._ended.set()

    def _read_errors(self, errors: IO[bytes]) -> None:
        with errors:
            for line in errors:
                self._on_launcher_output(line.decode(errors="replace").rstrip())

    def _on_launcher_output(self, text: str) -> None:
        if text and not self._canceled.is_set():
            self._launcher_output.append(line := sanitize_line(text, 500))
            self._announce(LAUNCHER_OUTPUT_PREFIX + line)

    def _on_message(self, message: JsonIpcMessage) -> None:
        if "hello" in message:
            self._on_hello(message)
        elif "output" in message:
            self._show_output(message["output"])
        elif "warning" in message:
            self._config.warn(message["warning"])
        elif "error" in message:
            self._fail(f"{self._name} could not start the training script. {message['error']}", message["hint"])
        else:
            self._ending = message

    def _on_hello(self, hello: JsonIpcMessage) -> None:
        is_repeated, self._has_greeted = self._has_greeted, True
        job, host = sanitize_line(hello.get("job", ""), 40), sanitize_line(hello.get("host", ""), 80)
        self._name = f"Job {job} on {host}" if job else f"The job on {host}"
        if hello["hello"] != installation_fingerprint():
            self._fail(
                f"{self._name} has a different version of swarmp2p than this node.",
                f"If you have upgraded swarmp2p, run this command again. Otherwise, make sure that {sys.executable} is "
                f"the same installation on the compute nodes.",
            )
        elif is_repeated or hello["tasks"] != 1:
            self._fail(
                "The launcher has started several tasks, but the training script must run as one task.",
                "Pass --nodes=1 --ntasks=1 to srun. For several GPUs, set `ranks` in data/own.toml or pass --ranks.",
            )
        elif self._job_failure is None:
            self._launcher.has_worked = True
            self._announce(f"{self._name} has started.", f"running ({self._name[0].lower()}{self._name[1:]})")
            self._streams.send_message(**self._request)
            self._streams.forward_sockets()
            if self._supervisor is not None:
                self._supervisor.supervise_output(self._cancel)
            self._launched.set()

    def _fail(self, problem: str, hint: str) -> None:
        self._job_failure = self._job_failure or ScriptFailure(problem, hint, retryable=False)
        self._cancel()

    def _record_ending(self) -> None:
        """Set `failure` if the job has ended for a reason other than the script's own exit."""
        violation = self._ending.get("violation") or (self._supervisor and self._supervisor.violation)
        if self._job_failure is not None:
            self.failure = self._job_failure
        elif violation:
            self.failure = ScriptFailure(violation[0], violation[1], retryable=False)
        elif not self._has_greeted:
            said = " ".join(self._launcher_output).rstrip(".") or "It printed no error"
            self.failure = ScriptFailure(
                f"The launcher exited with code {self._process.returncode} before the job started: {said}.",
                f"Check the launcher's options, and that the compute nodes can run {sys.executable}. See {_GUIDE}.",
                retryable=self._launcher.has_worked,
            )
        elif "exit" not in self._ending and not self._canceled.is_set():
            # The script's own report of an error is replaced, because the signal may have caused that error.
            problem = f"{self._name} was ended from outside, for example at its time limit."
            hint = (
                "Request enough time and memory in the launcher for the script to start and to train one interval "
                "(`sync_interval` batches)."
            )
            self.failure = ScriptFailure(problem, hint, interrupted=True)
            self._announce(problem)

    def _signal_launcher(self, number: int) -> None:
        if self._process.poll() is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, number)

    def _cancel(self) -> None:
        """Ask the launcher to end the job, whether it is queued or running."""
        self._canceled.set()
        self._signal_launcher(signal.SIGTERM)
        self._hang_up()  # The thread that follows the job may be blocked on data that nobody reads.

    def _hang_up(self) -> None:
        for end in self.script_sockets:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def wait_until_launched(self) -> None:
        self._launched.wait()

    def before_request(self) -> None:
        if self._supervisor is not None:
            self._supervisor.before_request()
            if self._supervisor.violation is not None:
                self._cancel()
                raise ChannelClosedError

    def wait(self, seconds: float) -> bool:
        return self._ended.wait(seconds)

    def diagnose_failure(self) -> ScriptFailure:
        if not self.wait(SCRIPT_EXIT_TIMEOUT + CANCEL_TIMEOUT) and (self._ending or self._process.poll() is not None):
            self._ended.wait()  # The script has ended, and the scheduler is cleaning up or results are being copied.
        failure = self.failure
        if failure is not None and (failure.interrupted or not self._has_greeted):
            if failure.retryable and not failure.interrupted:
                self._canceled.wait(RESUBMISSION_DELAY)
            return failure
        return self._explain_exit(ScriptExit(self._ending.get("exit"), self._ending.get("started", True)))

    def close(self) -> None:
        self._cancel()
        if not self.wait(CANCEL_TIMEOUT):
            self._signal_launcher(signal.SIGKILL)
            self._ended.wait()
        super().close()
