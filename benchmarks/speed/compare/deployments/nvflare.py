"""A provisioned deployment of NVIDIA FLARE that runs its swarm learning workflow."""

import json
import os
import shutil
from typing import Any

from benchmarks.speed.compare.deployments.deployment import APPS, PROGRAMS, Deployment

PORT = 8002
ADMINISTRATOR = "admin@example.org"
BUILDERS = (
    "workspace.WorkspaceBuilder",
    "static_file.StaticFileBuilder",
    "cert.CertBuilder",
    "signature.SignatureBuilder",
)


class NVFlare(Deployment):
    name = "NVFlare"
    codecs = ("float32", "float16", "adaquant")
    settings = (
        "Provisioned with mutual TLS. SwarmLearningRecipe with in-process training, streamed PyTorch tensors, concurrent"
        " submissions, no model selection, no second encryption (private_p2p), and polling every 0.05 to 0.1 s instead of"
        " 1 s. The server relays all traffic between clients, so the first member always aggregates. ModelQuantizer filters"
        " both directions. Its blockwise8, float4 and normfloat4 modes need a GPU, and are not measured."
        " streaming_retry_wait is 300 s instead of 5 s, so that no data is sent twice."
    )

    def configure(self) -> None:
        app = self.directory / "app"
        app.mkdir()
        for name in ("nvflare_admin.py", "nvflare_client.py", "workload.py"):
            shutil.copy(APPS / name, app)
        # The start scripts of a startup kit set MALLOC_ARENA_MAX too.
        self.variables |= {
            "PYTHONPATH": str(app),
            "MALLOC_ARENA_MAX": "4",
            # By default, a chunk is sent again after 5 seconds, which multiplies the traffic on a congested link.
            "NVFLARE_STREAMING_RETRY_WAIT": "300",
            "NVFLARE_STREAMING_RETRY_TIMEOUT": "600",
            "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}",
        }
        participants: list[dict[str, Any]] = [
            {"name": "server", "type": "server", "default_host": self.address, "fed_learn_port": PORT},
            {"name": ADMINISTRATOR, "type": "admin", "role": "project_admin"},
            *({"name": f"site-{member}", "type": "client"} for member in range(self.workload.members)),
        ]
        project = {
            "api_version": 3,
            "name": "benchmark",
            "description": "A benchmark of swarm learning",
            "participants": [participant | {"org": "example"} for participant in participants],
            "builders": [{"path": f"nvflare.lighter.impl.{builder}"} for builder in BUILDERS],
        }
        (self.directory / "project.yml").write_text(json.dumps(project))
        self.call(PROGRAMS / "nvflare", "provision", "-p", "project.yml", "-w", "kits")
        self._kits = self.directory / "kits/benchmark/prod_00"
        # By default, all servers on a machine share one job store.
        resources = (self._kits / "server/local/resources.json.default").read_text()
        (self._kits / "server/local/resources.json").write_text(resources.replace("/tmp/nvflare", str(self.directory)))

    def start_coordinator(self) -> None:
        self._start_site("server", self.coordinator, "server")
        self.wait_for_port(PORT)

    def start_member(self, member: int) -> None:
        self._start_site(f"site-{member}", member, "client", f"uid=site-{member}")

    def _start_site(self, name: str, host: int, role: str, *settings: str) -> None:
        self.spawn(
            name, host, PROGRAMS / "python", "-u", "-m", f"nvflare.private.fed.app.{role}.{role}_train",
            "-m", self._kits / name, "-s", f"fed_{role}.json",
            "--set", "secure_train=true", "config_folder=config", "org=example", *settings,
        )  # fmt: skip

    def submit(self) -> None:
        checkpoints = [str(path) for path in self._kits.glob("site-0/*/app_site-0/FL_global_model.pt")]
        self._job_id = self._administer("submit", self.codec, *checkpoints)

    def failure(self) -> str | None:
        status = self._administer("status", self._job_id)
        return None if status == "RUNNING" else status

    def _administer(self, command: str, *arguments: str) -> str:
        output = self.call(PROGRAMS / "python", "app/nvflare_admin.py", command, self._kits / ADMINISTRATOR, *arguments)
        return output.splitlines()[-1]
