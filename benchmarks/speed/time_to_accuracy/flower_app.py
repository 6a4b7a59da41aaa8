"""A Flower app whose clients pass each model to their site's process, which `training.py` runs."""

import json
from multiprocessing.connection import Client
from pathlib import Path

import numpy as np
from flower_polling import send_and_receive  # type: ignore[import-not-found]
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, FedAvgM
from workload import Workload  # type: ignore[import-not-found]

client = ClientApp()
server = ServerApp()


def to_record(vector: np.ndarray, dtype: object) -> ArrayRecord:
    return ArrayRecord({"vector": Array(vector.astype(str(dtype)))})


def train(message: Message, context: Context) -> Message:
    workload = Workload.from_environment()
    with Client(f"{workload.directory}/site{workload.member}.socket") as site:
        site.send_bytes(message.content["arrays"]["vector"].numpy().astype(np.float32).tobytes())
        vector, rows = site.recv()
    arrays = to_record(np.frombuffer(vector, np.float32), context.run_config["dtype"])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": rows})}), reply_to=message)


def coordinate(grid: Grid, context: Context) -> None:
    """Run FedAvg, with server momentum if the benchmark gives one, until the benchmark ends."""
    workload = Workload.from_environment()
    momentum = json.loads(Path(workload.directory, "flower.json").read_text())["momentum"]
    nodes = {"fraction_evaluate": 0.0, "min_train_nodes": workload.members, "min_available_nodes": workload.members}
    strategy = FedAvgM(server_momentum=momentum, **nodes) if momentum else FedAvg(**nodes)
    vector = np.load(Path(workload.directory, "initial.npy"))
    for number in range(1, workload.rounds + 1):
        arrays = to_record(vector, context.run_config["dtype"])
        replies = send_and_receive(grid, strategy.configure_train(number, arrays, ConfigRecord(), grid))
        for reply in replies:  # Flower would add up float16 in that type.
            reply.content["arrays"] = to_record(reply.content["arrays"]["vector"].numpy(), "float32")
        vector = strategy.aggregate_train(number, replies)[0]["vector"].numpy()


client.train()(train)
server.main()(coordinate)
