"""The test job, for NumPy, PyTorch or Lightning."""

import argparse

from nvflare.recipe import SimEnv

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=["numpy", "numpy-diff", "torch", "lightning"])
parser.add_argument("--clients", type=int, default=2)
parser.add_argument("--workspace", default="workspace")
args = parser.parse_args()
settings = {
    "name": "test",
    "min_clients": args.clients,
    "num_rounds": 4,
    "key_metric": "loss",
    "key_metric_mode": "min",
}

if args.kind.startswith("numpy"):
    from nvflare.app_common.np.recipes.fedavg import NumpyFedAvgRecipe

    recipe = NumpyFedAvgRecipe(model=[1, -1, 0.5, 0], train_script="numpy_client.py", train_args=args.kind, **settings)
else:
    from models import LightningNetwork, Network
    from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe

    model = Network() if args.kind == "torch" else LightningNetwork()
    recipe = FedAvgRecipe(model=model, train_script=f"{args.kind}_client.py", **settings)

recipe.execute(SimEnv(num_clients=args.clients, workspace_root=args.workspace))
