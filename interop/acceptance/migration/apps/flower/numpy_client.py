"""The test app in Flower's older API, with `NumPyClient`."""

import json

import task
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as strategies
from flwr.serverapp import ServerApp


class Client(NumPyClient):
    def __init__(self, context):
        self.flower_context = context

    def get_parameters(self, config):
        return task.initial_model()

    def fit(self, parameters, config):
        return *task.train(parameters, config["rate"], config["round"], self.flower_context), {}

    def evaluate(self, parameters, config):
        return *task.evaluate(parameters, config["round"], self.flower_context), {}


def server_fn(context):
    name, rounds = context.run_config["strategy"], context.run_config["rounds"]

    def save(round_, model, config):
        task.save(round_, model)
        if round_ == rounds:
            task.save("final", model)

    strategy = getattr(strategies, name)(
        # With FedAvg, a client supplies the initial model.
        initial_parameters=None if name == "FedAvg" else ndarrays_to_parameters(task.initial_model()),
        on_fit_config_fn=lambda round_: {"rate": 0.1 / round_, "round": round_},
        on_evaluate_config_fn=lambda round_: {"round": round_},
        evaluate_fn=save,
        **json.loads(context.run_config["options"]),
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=rounds))


client = ClientApp(client_fn=lambda context: Client(context).to_client())
server = ServerApp(server_fn=server_fn)
