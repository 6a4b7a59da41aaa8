"""A strategy for `start_server` that saves each round's model."""

import flwr as fl
import numpy as np


class Saving(fl.server.strategy.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        np.savez(f"round-{server_round}.npz", *fl.common.parameters_to_ndarrays(parameters))
        return parameters, metrics


strategy = Saving(min_fit_clients=3, min_available_clients=3, on_fit_config_fn=lambda round_: {"round": round_})

if __name__ == "__main__":
    fl.server.start_server(server_address="127.0.0.1:8080", config=fl.server.ServerConfig(4), strategy=strategy)
