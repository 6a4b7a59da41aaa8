"""A training script with Adam and a schedule, which records each step in `results/` and in the shared model."""

import hashlib
import json
import os
import socket
import time
import tomllib
from pathlib import Path

import torch

from swarmp2p import SwarmCallback, register_checkpoint

MAX_STEPS = 200
site = tomllib.loads(Path("data/site.toml").read_text())
log = Path("results/steps.jsonl")


def probe_isolation():
    try:
        socket.create_connection(tuple(site["controller"]), 10).close()
        connection = "connected"
    except OSError as error:
        connection = os.strerror(error.errno)
    status = dict(line.split(":\t") for line in Path("/proc/self/status").read_text().splitlines() if ":\t" in line)
    return {
        "connection": connection,
        "interfaces": [name for _, name in socket.if_nameindex()],
        "visible": [path for path in site["secrets"] if os.path.exists(path)],
        "writable": [path for path in ("/", ".", "data", "program", "/usr", "results") if os.access(path, os.W_OK)],
        "seccomp": status["Seccomp"],
        "capabilities": int(status["CapEff"], 16),
        "gpus": os.environ.get("CUDA_VISIBLE_DEVICES"),
        "engine": "bubblewrap" if b"bwrap" in Path("/proc/1/cmdline").read_bytes() else "apptainer",
    }


def fingerprint():
    moments = [
        state[name].numpy().tobytes() for state in optimizer.state.values() for name in ("exp_avg", "exp_avg_sq")
    ]
    return hashlib.sha256(b"".join(moments)).hexdigest()


torch.manual_seed(0)
inputs = torch.randn(MAX_STEPS, 8, 4)
model = torch.nn.Linear(4, 1)
model.register_buffer("trained_steps", torch.zeros(2, MAX_STEPS))
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
register_checkpoint(optimizer=optimizer, scheduler=scheduler)

with Path("results/starts.jsonl").open("a") as starts:
    print(json.dumps(probe_isolation()), file=starts)
start = len(Path("results/starts.jsonl").read_text().splitlines())


def loss_on(batch):
    return torch.nn.functional.mse_loss(model(batch)[:, 0], batch.sum(1))


with SwarmCallback(model=model, weight=100, evaluate=lambda: 1 / (1 + loss_on(inputs[0]).item())) as callback:
    while not callback.stopped:
        step, record = scheduler.last_epoch, {"start": start, "lr": optimizer.param_groups[0]["lr"]}
        record |= {"step": step, "before": fingerprint()}
        optimizer.zero_grad()
        loss_on(inputs[step]).backward()
        optimizer.step()
        scheduler.step()
        model.trained_steps[site["index"], step] += 1
        record |= {"after": fingerprint(), "adam_step": int(optimizer.state[model.bias]["step"])}
        with log.open("a") as file:
            print(json.dumps(record), file=file)
        time.sleep(site["seconds_per_step"] if start <= 2 else 0)  # The first two jobs cannot finish the training.
        callback.on_batch_end()
callback.save("results/head.safetensors", "head")
