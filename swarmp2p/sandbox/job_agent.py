"""The program that a launcher starts on a compute node. It runs the training script there, and connects it to the node.

The sandbox is built here, so that the script gets this machine's GPUs and the variables that the scheduler has set.
"""

import os
import signal
import socket
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.sandbox import bubblewrap
from swarmp2p.sandbox.host_channel import exchange_directories
from swarmp2p.sandbox.ipc import JsonIpcMessage
from swarmp2p.sandbox.job_protocol import (
    SHARED_FILE_SYSTEM_PROOF_FILE,
    FramedStreams,
    decode_config,
    installation_fingerprint,
)
from swarmp2p.sandbox.process import SupervisedScript, check_sandbox_engine

SIGNAL_ARRIVAL_DELAY = 1.0
"""Seconds to wait for a signal after the script has ended. A scheduler signals the processes of a job one by one."""


class JobAgent:
    """The supervisor of one run of a training script inside a cluster job."""

    def __init__(self) -> None:
        sink = os.fdopen(os.dup(1), "wb")
        os.dup2(2, 1)  # Nothing else in this process can print between the frames.
        self._own_sockets, self._script_sockets = zip(socket.socketpair(), socket.socketpair(), strict=True)
        self._streams = FramedStreams(sink, self._own_sockets)
        self._request: Future[JsonIpcMessage] = Future()
        self._script: SupervisedScript | None = None
        self._signal: int | None = None

    def run(self) -> None:
        """Run the script that the node asks for, and report how it has ended."""
        signal.signal(signal.SIGTERM, self._on_signal)
        threading.Thread(target=self._follow_node, daemon=True).start()
        self._streams.send_message(
            hello=installation_fingerprint(),
            host=socket.gethostname(),
            job=os.environ.get("SLURM_JOB_ID", ""),
            tasks=int(os.environ.get("SLURM_STEP_NUM_TASKS", "1")),
        )
        try:
            script = self._script = self._start_script(self._request.result())
        except SwarmError as error:
            self._streams.send_message(error=error.args[0], hint=error.hint)
            return
        except OSError as error:
            self._streams.send_message(error=f"{error}.", hint="Check that the compute nodes can use this path.")
            return
        threads = self._streams.forward_sockets()
        if self._signal is not None:
            script.kill()
        script.ended.wait()
        for thread in threads:
            thread.join()
        time.sleep(SIGNAL_ARRIVAL_DELAY)
        if self._signal is None or script.violation is not None:
            ending = script.wait_for_exit()
            self._streams.send_message(exit=ending.code, started=ending.has_started, violation=script.violation)
        else:
            self._streams.send_message(signal=self._signal)

    def _start_script(self, request: JsonIpcMessage) -> SupervisedScript:
        folder, proof = Path(request["folder"]), None
        with suppress(OSError):
            os.listdir(folder.parent)  # An NFS client then notices the new directory.
            proof = (folder / SHARED_FILE_SYSTEM_PROOF_FILE).read_text()
        if proof != request["proof"]:
            raise ConfigError(
                f"The job cannot see the node's files in {folder.parents[1]}.",
                "Move the project folder to a file system that the compute nodes mount under the same path.",
            )
        config = decode_config(request["config"], lambda warning: self._streams.send_message(warning=warning))
        if config.sandboxed:
            bubblewrap.require_sandbox(check_sandbox_engine(config.folder))
        self._streams.incoming_files, _ = exchange_directories(folder)
        return SupervisedScript(
            config,
            folder,
            self._script_sockets,
            lambda text: self._streams.send_message(output=text),
            self._end_sockets,
            request["results"] and Path(request["results"]),
        )

    def _end_sockets(self) -> None:
        """Let the forwarding end after the remaining data, even if a process that the script left holds a socket."""
        for sock in self._own_sockets:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RD)

    def _on_signal(self, number: int, _frame: object) -> None:
        self._signal = number
        if self._script is not None:
            threading.Thread(target=self._script.kill, daemon=True).start()  # The interrupted code may hold its lock.
        elif not self._request.done():
            os._exit(128 + number)

    def _follow_node(self) -> None:
        """Pass on the node's data, and end the job as soon as the node is gone."""
        try:
            self._streams.receive(sys.stdin.buffer, self._request.set_result, lambda text: None)
        finally:
            if self._script is not None:
                self._script.kill()
                self._script.ended.wait()
            os._exit(0)


if __name__ == "__main__":
    JobAgent().run()
    os._exit(0)  # A normal exit would wait for the thread that reads standard input.
