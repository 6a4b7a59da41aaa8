"""Runs test apps in Flower's own simulator: `python flower_simulator.py APP CASES`.

CASES is a JSON list of an output directory, a module, a number of clients and a run configuration for each run.
"""

import importlib
import json
import os
import sys
import time
from pathlib import Path

from flwr.serverapp import ServerApp
from flwr.simulation import run_simulation


def simulate(directory: str, name: str, clients: int, run_config: dict[str, object]) -> None:
    module, server = importlib.import_module(name), ServerApp()

    @server.main()
    def main(grid, context):
        while len([*grid.get_node_ids()]) < clients:  # Otherwise, the first round starts with only some of the clients.
            time.sleep(0.05)
        context.run_config.update(run_config)
        module.server(grid, context)

    Path(directory).mkdir()
    os.chdir(directory)
    backend = {"client_resources": {"num_cpus": 1}, "init_args": {"num_cpus": 1, "object_store_memory": 100 << 20}}
    run_simulation(server, module.client, clients, backend_config=backend)


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[1])
    for case in json.loads(sys.argv[2]):
        simulate(*case)
