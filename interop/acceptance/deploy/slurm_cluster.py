"""A real Slurm cluster of a gateway and one compute node, each in a network namespace of its own."""

import os
import shlex
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from interop.support.cli_runner import LIMIT
from interop.support.namespaces import ROOT, Namespace, require_tools

GATEWAY_ADDRESS, NODE_ADDRESS, CONTROLLER_PORT = "10.88.0.1", "10.88.0.2", 6817
CONFIGURATION = """
ClusterName=test
SlurmctldHost={hostname}({gateway})
SlurmctldPort={port}
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MessageTimeout=60
MinJobAge=3600
SelectType=select/cons_tres
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node1 NodeAddr={node} CPUs=8 Gres=gpu:2
PartitionName=main Nodes=node1 Default=YES
PartitionName=spare Nodes=node1
PartitionName=closed Nodes=node1 State=DOWN
"""
# Slurm hands out any device as a GPU, and sets CUDA_VISIBLE_DEVICES for it.
DEVICES = "Name=gpu File=/dev/zero\nName=gpu File=/dev/full\n"


def wait_until(condition, description):
    deadline = time.monotonic() + LIMIT
    while not (result := condition()):
        assert time.monotonic() < deadline, f"Timed out waiting until {description}."
        time.sleep(0.5)
    return result


class SlurmCluster:
    """The daemons of a cluster, which end with `stack`. Jobs in the partition `closed` stay in the queue.

    The compute node has a link only to the gateway, so it cannot reach members that listen on the gateway's loopback.
    `variables` holds the environment in which commands on the gateway find Slurm and Apptainer.
    """

    def __init__(self, stack: ExitStack) -> None:
        require_tools()
        subprocess.run([ROOT / "tools/system-packages", "slurm"], check=True)
        subprocess.run([ROOT / "tools/apptainer"], check=True)
        # The path is short because it holds sockets.
        self.folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="slurm-")))
        folder.chmod(0o755)
        self.gateway, self.node = stack.enter_context(Namespace()), stack.enter_context(Namespace())
        self.gateway.cable("cluster", self.node, "cluster")
        self.gateway(f"ip address add {GATEWAY_ADDRESS}/24 dev cluster")
        self.node(f"ip address add {NODE_ADDRESS}/24 dev cluster")
        names = {"hostname": socket.gethostname().partition(".")[0], "gateway": GATEWAY_ADDRESS, "node": NODE_ADDRESS}
        (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, port=CONTROLLER_PORT, **names))
        (folder / "gres.conf").write_text(DEVICES)
        (folder / "munge.key").write_bytes(os.urandom(128))
        (folder / "munge.key").chmod(0o400)
        for name in ("state", "spool"):
            (folder / name).mkdir()
        path = f"{ROOT / '.tools/bin'}:{os.environ['PATH']}:/usr/sbin"
        self.variables = {"SLURM_CONF": str(folder / "slurm.conf"), "PATH": path}
        files = " ".join(f"--{name}-file={folder}/munge.{name}" for name in ("key", "pid", "seed"))
        self.gateway.start(
            f"munged -F -f --socket={folder}/munge.socket {files}", folder, "munged.log", **self.variables
        )
        wait_until((folder / "munge.socket").exists, "munge runs")
        self.gateway.start("slurmctld -D", folder, "slurmctld.log", **self.variables)
        self.node.start("slurmd -D -N node1", folder, "slurmd.log", **self.variables)
        wait_until(lambda: self("sinfo --noheader --partition=main --format=%t").strip() == "idle", "the node is up")
        stack.callback(self._cancel_all_jobs)

    def __call__(self, command: str) -> str:
        """Run a Slurm command on the gateway, and return its output."""
        return self.gateway(f"env {shlex.join(map('='.join, self.variables.items()))} {command}")

    def jobs(self, name: str, states: str = "") -> list[tuple[str, str]]:
        """Return the ID and state of each unfinished job called `name`, or of each one in `states`, oldest first."""
        lines = self(f"squeue --noheader --name={name} --sort=i --format=%i,%T {states and '--states='}{states}")
        return [tuple(line.split(",")) for line in lines.split()]

    def _cancel_all_jobs(self) -> None:
        self("scancel --user=root")
        wait_until(lambda: not self("squeue --noheader"), "all jobs have ended")
