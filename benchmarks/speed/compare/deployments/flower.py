"""A deployment of Flower: a SuperLink as the coordinator, and a SuperNode for each member."""

import json
import os
import shutil
from typing import Any

from benchmarks.speed.compare.deployments.deployment import APPS, PROGRAMS, Deployment, DeploymentError

PORT = 8000
PROJECT = """\
[project]
name = "benchmark"
version = "1.0.0"

[tool.flwr.app]
publisher = "swarmp2p"

[tool.flwr.app.components]
serverapp = "flower_app:server"
clientapp = "flower_app:client"

[tool.flwr.app.config]
dtype = "{dtype}"
checkpoint = "{checkpoint}"
"""
CONNECTION = """\
[superlink]
default = "benchmark"

[superlink.benchmark]
address = "{address}"
root-certificates = "{certificate}"
"""


class Flower(Deployment):
    name = "Flower"
    codecs = ("float32", "float16")
    sources = (APPS / "flower_app.py", APPS / "flower_polling.py", APPS / "workload.py")
    settings = (
        "SuperLink and SuperNodes with TLS, FedAvg without evaluation rounds, and a ClientApp that imports only NumPy. The"
        " ServerApp polls for replies every 0.2 s instead of 3 s, and FLWR_SUPEREXEC_TASK_POLL_INTERVAL is 0.1 s instead of"
        " 1 s. The state is in memory, except in the restart test (--database). Flower has no built-in compression, so the"
        " app casts its arrays to float16. Telemetry, update checks and the installation of dependencies are off."
    )

    def configure(self) -> None:
        app = self.directory / "app"
        home = self.directory / "administrator"
        self.variables |= {
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.1",
            "FLWR_HOME": str(home),
            "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}",
        }
        self._certificate = self.directory / "server.pem"
        self._key = self.directory / "server.key"
        self.call(
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2",
            "-subj", "/CN=SuperLink", "-addext", f"subjectAltName=IP:{self.address},IP:127.0.0.1,DNS:localhost",
            "-keyout", self._key, "-out", self._certificate,
        )  # fmt: skip
        app.mkdir()
        home.mkdir()
        for source in self.sources:
            shutil.copy(source, app)
        checkpoint = self.directory / "checkpoint.npz" if self.durable else ""
        (app / "pyproject.toml").write_text(PROJECT.format(dtype=self.codec, checkpoint=checkpoint))
        (home / "config.toml").write_text(
            CONNECTION.format(address=f"{self.address}:{PORT}", certificate=self._certificate)
        )

    def start_coordinator(self) -> None:
        self.spawn(
            "superlink", self.coordinator, PROGRAMS / "flower-superlink", "--host", self.address, "--port", str(PORT),
            "--ssl-certfile", self._certificate, "--ssl-keyfile", self._key, "--ssl-ca-certfile", self._certificate,
            "--disable-runtime-dependency-installation", *(["--database", "state.db"] if self.durable else []),
            FLWR_HOME=str(self.directory / "superlink"),
        )  # fmt: skip
        self.wait_for_port(PORT)

    def start_member(self, member: int) -> None:
        self.spawn(
            f"supernode{member}", member, PROGRAMS / "flower-supernode", "--superlink", f"{self.address}:{PORT}",
            "--root-certificates", self._certificate, FLWR_HOME=str(self.directory / f"supernode{member}"),
        )  # fmt: skip

    def submit(self) -> None:
        self._run_id = self._administer("run", "app")["run-id"]

    def failure(self) -> str | None:
        status: str = self._administer("list", "--run-id", self._run_id)["runs"][0]["status"]
        return status if status.startswith("finished") else None

    def _administer(self, *arguments: str) -> Any:
        answer = json.loads(self.call(PROGRAMS / "flwr", *arguments, "--format", "json"))
        if not answer["success"]:
            raise DeploymentError(f"`flwr {' '.join(arguments)}` failed: {answer}")
        return answer
