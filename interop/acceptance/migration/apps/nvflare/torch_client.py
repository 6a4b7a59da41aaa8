"""A PyTorch loop whose optimizer lives across rounds."""

import nvflare.client as flare
import sites
import torch
from models import Network

flare.init()
x, y = map(torch.as_tensor, sites.load(flare.system_info()["site_name"]))
model = Network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
while flare.is_running():
    model.load_state_dict(flare.receive().params)
    loss = model.eval()(x, y).item()
    for batch in zip(x.split(8), y.split(8), strict=True):
        optimizer.zero_grad()
        model.train()(*batch).backward()
        optimizer.step()
    meta = {"NUM_STEPS_CURRENT_ROUND": len(x) // 8}
    flare.send(flare.FLModel(params=model.state_dict(), metrics={"loss": loss}, meta=meta))
