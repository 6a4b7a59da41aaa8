"""Whole deployments of swarmp2p, Flower and NVIDIA FLARE that run the same workload on the same limited links."""
