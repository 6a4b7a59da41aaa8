"""A Lightning trainer that NVIDIA FLARE patches."""

import nvflare.client.lightning as flare
import sites
import torch
from models import LightningNetwork
from pytorch_lightning import Trainer
from torch.utils.data import DataLoader, TensorDataset

flare.init()
loader = DataLoader(TensorDataset(*map(torch.as_tensor, sites.load(flare.get_site_name()))), batch_size=8)
model = LightningNetwork()
trainer = Trainer(max_epochs=1, accelerator="cpu", logger=False, enable_checkpointing=False, enable_progress_bar=False)
flare.patch(trainer)
while flare.is_running():
    trainer.validate(model, loader, verbose=False)
    trainer.fit(model, loader)
