"""A linear regression in NumPy, whose learning rate depends on the round."""

import sys

import nvflare.client as flare
import sites
from nvflare.client.tracking import SummaryWriter

flare.init()
x, y = sites.load(flare.get_site_name())
while flare.is_running():
    task = flare.receive()
    received = task.params["numpy_key"]
    error = x @ received - y
    change = -0.2 * (1 - task.current_round / task.total_rounds) * x.T @ error / len(x)
    SummaryWriter().add_scalar("loss", (error**2).mean(), task.current_round)
    sites.pause_if_asked(task.current_round)
    sends_difference = sys.argv[1] == "numpy-diff"
    result = flare.FLModel(
        params={"numpy_key": change if sends_difference else received + change},
        params_type=flare.ParamsType.DIFF if sends_difference else flare.ParamsType.FULL,
        metrics={"loss": float((error**2).mean())},
        meta={"NUM_STEPS_CURRENT_ROUND": len(x)},
    )
    flare.send(result)
print("The client has left its loop.")
