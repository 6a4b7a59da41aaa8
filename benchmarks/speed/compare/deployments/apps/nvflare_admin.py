"""The commands of an NVIDIA FLARE administrator: `submit KIT QUANTIZATION [CHECKPOINT]` and `status KIT JOB`."""

import json
import sys
import tempfile
import time
from pathlib import Path

from nvflare.fuel.flare_api.flare_api import Session, new_secure_session
from workload import Workload  # type: ignore[import-not-found]

FILTERS = "nvflare.app_opt.pt.quantization"
LOGIN_TIMEOUT = 120
POLL_INTERVAL = 0.2
FIRST_SITE = "site-0"


def export_job(directory: Path, quantization: str, checkpoint: str | None) -> Path:
    """Write the swarm learning job into `directory`, and return the job's folder."""
    import torch  # The command `status` answers sooner without PyTorch.
    from nvflare.app_opt.pt.recipes.swarm import SwarmLearningRecipe

    workload = Workload.from_environment()
    if checkpoint is None:
        checkpoint = str(Path(workload.directory, "initial.pt"))
        torch.save({name: torch.from_numpy(value) for name, value in workload.initial_model().items()}, checkpoint)
    SwarmLearningRecipe(
        name="job",
        model=None,
        initial_ckpt=checkpoint,
        num_rounds=workload.rounds + 1,
        train_script=str(Path(__file__).with_name("nvflare_client.py")),
        min_clients=workload.members,
        aggregation_format="pytorch",
        key_metric=None,
        max_concurrent_submissions=workload.members,
        server_config_overrides={
            "starting_client": FIRST_SITE,
            "aggr_clients": [FIRST_SITE],
            "private_p2p": False,
            "train_clients": [f"site-{member}" for member in range(workload.members)],
        },
        client_config_overrides={
            "learn_task_check_interval": 0.05,
            "request_to_submit_result_interval": 0.1,
            "request_to_submit_result_msg_timeout": 120.0,
        },
    ).export(str(directory))
    if quantization != "float32":
        (config,) = directory.glob("job/*/config/config_fed_client.json")
        config.write_text(json.dumps(json.loads(config.read_text()) | {"task_data_filters": filters(quantization)}))
    return directory / "job"


def filters(quantization: str) -> list[dict[str, object]]:
    """Return filters for both directions. In this workflow, models and updates are both the data of tasks between clients."""
    tasks = ["swarm_learn", "swarm_report_learn_result"]
    quantizer = {"path": f"{FILTERS}.quantizer.ModelQuantizer", "args": {"quantization_type": quantization}}
    return [
        {"tasks": tasks, "direction": "out", "filters": [quantizer]},
        {
            "tasks": tasks,
            "direction": "in",
            "filters": [{"path": f"{FILTERS}.dequantizer.ModelDequantizer", "args": {}}],
        },
    ]


def submit_job(session: Session, job: Path) -> str:
    """Submit `job` once all clients are connected. The scheduler would delay a job that it could not start at once."""
    while len(session.get_system_info().client_info) < Workload.from_environment().members:
        time.sleep(POLL_INTERVAL)
    return str(session.submit_job(str(job)))


def read_status(session: Session, job_id: str) -> str:
    """Return a job's status. A restarted server still lists a job as RUNNING when the job's process is gone."""
    status = str(session.get_job_meta(job_id)["status"])
    has_process = any(job.job_id == job_id for job in session.get_system_info().job_info)
    return "RUNNING without a process" if status == "RUNNING" and not has_process else status


def main(command: str, kit: str, argument: str, checkpoint: str | None = None) -> None:
    with tempfile.TemporaryDirectory() as directory:
        job = export_job(Path(directory), argument, checkpoint) if command == "submit" else None
        session = new_secure_session(Path(kit).name, kit, timeout=LOGIN_TIMEOUT)
        try:
            print(submit_job(session, job) if job else read_status(session, argument))
        finally:
            session.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
