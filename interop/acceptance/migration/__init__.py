"""Flower apps and NVIDIA FLARE jobs, beside the simulators of those frameworks: `make accept-migration`."""
