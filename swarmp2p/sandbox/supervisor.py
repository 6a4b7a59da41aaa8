"""The sandbox of one run of a training script, with its private files, its command and its supervision."""

import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from swarmp2p.ml.tabular.site_schema import APPTAINER
from swarmp2p.programs.project_dir import RESULTS_DIR
from swarmp2p.sandbox import apptainer, bubblewrap, launcher, seccomp
from swarmp2p.sandbox.data_symlinks import DataDirectoryScanResult
from swarmp2p.sandbox.launch_plan import SANDBOX_PYTHON_PACKAGES_DIR, MountSource, SandboxPlan
from swarmp2p.sandbox.limits import EffectiveResourceLimits
from swarmp2p.sandbox.output_directory import SyncedResultsDirectoryCopy
from swarmp2p.sandbox.watchdog import ResourceLimitWatchdog

PROCESS_USAGE_POLL_INTERVAL = 0.1
"""The minimum number of seconds between two measurements of the script's processes."""
OUTPUT_SIZE_POLL_INTERVAL = 0.25
"""The minimum number of seconds between two measurements of the script's output."""
MIN_SLEEP_PER_POLLING_CPU_SECOND = 20
"""The minimum pause after a measurement, as a multiple of the processor time that the measurement took."""

LimitViolation = tuple[str, str]
"""The problem and the hint for a limit that was exceeded."""


class OutputSupervisor:
    """The supervision of the files that one run of a script writes, which enforces their limits and synchronizes
    `results/`. It also works for a script on another machine that shares the directories.

    Call `close` after the script has ended.

    Args:
        watchdog: The monitor of the script's directories.
        output: The script's own copy of `results/`, which this object closes. With `None`, nothing is copied.
    """

    def __init__(self, watchdog: ResourceLimitWatchdog, output: SyncedResultsDirectoryCopy | None) -> None:
        self._watchdog, self._output = watchdog, output
        self.violation: LimitViolation | None = None
        """The problem and the hint for the limit that made the sandbox stop the script, if any."""
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []

    def supervise_output(self, stop: Callable[[], None]) -> None:
        """Enforce the limits on output by calling `stop`, and keep `results/` up to date."""
        self._repeat(self._watchdog.check_output, OUTPUT_SIZE_POLL_INTERVAL, stop)
        self._repeat(self._sync_results, 4 * OUTPUT_SIZE_POLL_INTERVAL, stop)

    def _repeat(self, check: Callable[[], LimitViolation | None], interval: float, stop: Callable[[], None]) -> None:
        """Repeat a check in a thread of its own, so that a long copy never delays a measurement."""

        def repeat() -> None:
            pause = interval
            while not self._stopping.wait(pause):
                start = time.thread_time()
                if violation := check():
                    self.violation = self.violation or violation
                    stop()
                    return
                pause = max(interval, MIN_SLEEP_PER_POLLING_CPU_SECOND * (time.thread_time() - start))

        self._threads.append(threading.Thread(target=repeat, name="swarmp2p-watchdog", daemon=True))
        self._threads[-1].start()

    def before_request(self) -> None:
        """Synchronize `results/` before the peer's next request to the training script, and set `violation` if the
        script's files exceed a limit.

        This also catches output that was written too quickly for the periodic checks.
        """
        exceeded = self._watchdog.check_output() if self._output is None else self._sync_results()
        self.violation = self.violation or exceeded

    def _sync_results(self) -> LimitViolation | None:
        def is_within_limits() -> bool:
            exceeded = self._watchdog.check_output()
            self.violation = self.violation or exceeded
            return exceeded is None

        if self._output is not None:
            self._output.sync(is_within_limits)
        return self.violation

    def close(self) -> None:
        """Stop enforcing the resource limits, and copy the script's last output to `results/`."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        exceeded = self._watchdog.check_output()
        self.violation = self.violation or exceeded
        if self._output is not None:
            self._output.close(export=exceeded is None)


class Sandbox(OutputSupervisor):
    """The sandbox for one run of a training script, which prepares its files, builds its command and enforces its
    resource limits.

    Call `close` after the script has ended.

    Args:
        plan: The paths and devices that the script can reach.
        view: The result of `plan.scan()`, with the symbolic link targets to mount and the paths to hide.
        limits: The resource limits in force.
        private: The host paths behind the mounts that are prepared for this run, except for the generated files. It
            lists `results/` only if another process synchronizes that directory.
        scratch: A directory for generated files, which the caller removes.
        output: The script's own copy of `results/`, which this object closes. With `None`, all output is discarded.
    """

    def __init__(
        self,
        plan: SandboxPlan,
        view: DataDirectoryScanResult,
        limits: EffectiveResourceLimits,
        private: Mapping[str, Path],
        scratch: Path,
        output: SyncedResultsDirectoryCopy | None,
    ) -> None:
        self.limits, self._plan, self._view, self._scratch = limits, plan, view, scratch
        self.has_started = False
        """Whether the sandbox got as far as starting the script's interpreter. It is set by `close`."""
        results = str(plan.folder / RESULTS_DIR)
        self._private = {
            SANDBOX_PYTHON_PACKAGES_DIR: scratch / "no-packages",
            results: output.path if output else scratch / RESULTS_DIR,
        }
        for path in self._private.values():
            path.mkdir(exist_ok=True)
        self._private |= private
        for name, text in bubblewrap.etc_identity_file_contents().items():
            self._private[name] = scratch / os.path.basename(name)
            self._private[name].write_text(text)
        writable = [mount.path for mount in plan.mounts if mount.writable and mount.source is MountSource.PRIVATE]
        directories, self._uses_apptainer = [self._private[path] for path in writable], plan.site.engine == APPTAINER
        if self._uses_apptainer:
            directories.append(apptainer.make_tmp_directory(scratch))
        watchdog = ResourceLimitWatchdog(limits, self._private[results], directories, not self._uses_apptainer)
        super().__init__(watchdog, output)
        self._started_fd = -1

    def start(
        self, inner: Sequence[str], variables: Mapping[str, str], descriptors: Sequence[int], **options: Any
    ) -> "subprocess.Popen[bytes]":
        """Start the command `inner` in the sandbox.

        Args:
            inner: The command.
            variables: The command's complete environment.
            descriptors: The file descriptors that the command inherits.
            **options: Further arguments of `subprocess.Popen`.
        """
        plan, passed = self._plan, [*descriptors]
        rules = None if plan.architecture is None else seccomp.build_filter(plan.architecture)
        rlimits = {"RLIMIT_FSIZE": self.limits["fileSize"], "RLIMIT_CORE": 0}
        # Older kernels count all of the user's processes. The margin lets the watchdog name the limit first.
        if [*map(int, re.findall(r"\d+", platform.release())[:2])] >= [5, 14]:
            rlimits["RLIMIT_NPROC"] = 2 * self.limits["processes"]
        directories = [mount for mount in plan.mounts if mount.writable and not mount.path.startswith("/dev/")]
        writable = ["/dev", "/proc", *(mount.path for mount in directories)]
        with ExitStack() as stack:

            def pass_data(data: bytes) -> int:
                passed.append(descriptor := stack.enter_context(tempfile.TemporaryFile()).fileno())
                os.pwrite(descriptor, data, 0)
                return descriptor

            self._started_fd, started = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            stack.callback(os.close, started)
            settings: dict[str, Any] = {"rlimits": rlimits, "writable": writable, "started": started}
            if self._uses_apptainer:
                arguments = apptainer.apptainer_command(plan, self._view, self.limits, self._private, self._scratch)
                container = {"variables": {**variables, "PWD": str(plan.folder.path)}, "seccomp": (rules or b"").hex()}
                settings["container"], variables = pass_data(json.dumps(container).encode()), apptainer.own_variables()
            else:
                arguments = bubblewrap.bubblewrap_command(plan, self._view, self.limits, self._private)
                arguments += ["--"] if rules is None else ["--seccomp", str(pass_data(rules)), "--"]
            command = [*arguments, sys.executable, "-I", "-S", launcher.__file__, json.dumps(settings), *inner]
            return subprocess.Popen(command, env=variables, pass_fds=[*passed, started], **options)

    def supervise(self, pid: int, stop: Callable[[], None]) -> None:
        """Enforce the limits on the sandbox's process `pid` by calling `stop`, and keep `results/` up to date."""
        self._repeat(lambda: self._watchdog.check_processes(pid), PROCESS_USAGE_POLL_INTERVAL, stop)
        self.supervise_output(stop)

    def close(self) -> None:
        """Stop enforcing the resource limits, copy the script's last output to `results/`, and set `has_started`."""
        super().close()
        if self._started_fd >= 0:
            with open(self._started_fd, "rb", buffering=0) as pipe:
                self.has_started = bool(pipe.read(1))
