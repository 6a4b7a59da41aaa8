"""Pretrained models, from the first round to a loaded export: `make accept-fine-tuning`."""
