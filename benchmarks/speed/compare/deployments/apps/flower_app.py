"""The workload as a Flower app. It does not import PyTorch, because Flower starts a process for each message."""

import time
from pathlib import Path

import numpy as np
from flower_polling import POLL_INTERVAL, send_and_receive  # type: ignore[import-not-found]
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from workload import Model, Workload  # type: ignore[import-not-found]

client = ClientApp()
server = ServerApp()


def to_record(model: Model, context: Context) -> ArrayRecord:
    dtype = str(context.run_config["dtype"])
    return ArrayRecord({name: Array(value.astype(dtype, copy=False)) for name, value in model.items()})


def to_model(record: ArrayRecord) -> Model:
    return {name: value.numpy() for name, value in record.items()}


def train(message: Message, context: Context) -> Message:
    update = Workload.from_environment().train(to_model(message.content["arrays"]))
    content = RecordDict({"arrays": to_record(update, context), "metrics": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)


def coordinate(grid: Grid, context: Context) -> None:
    """Run FedAvg until the benchmark ends. With the setting `checkpoint`, save each model and resume from the last one."""
    workload = Workload.from_environment()
    checkpoint = str(context.run_config["checkpoint"])
    resumes = checkpoint and Path(checkpoint).exists()
    arrays = to_record(np.load(checkpoint) if resumes else workload.initial_model(), context)
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=workload.members, min_available_nodes=workload.members)
    while len(list(grid.get_node_ids())) != workload.members:  # A killed node stays listed for a while.
        time.sleep(POLL_INTERVAL)
    for number in range(1, workload.rounds + 2):
        replies = send_and_receive(grid, strategy.configure_train(number, arrays, ConfigRecord(), grid))
        arrays, _ = strategy.aggregate_train(number, replies)
        if checkpoint:
            np.savez(f"{checkpoint}.partial.npz", **to_model(arrays))
            Path(f"{checkpoint}.partial.npz").rename(checkpoint)


client.train()(train)
server.main()(coordinate)
