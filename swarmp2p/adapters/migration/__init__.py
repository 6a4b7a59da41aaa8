"""The parts that the adapters for Flower apps and NVIDIA FLARE jobs share.

These three packages use only the public interfaces of swarmp2p, so they also show how to write such an adapter.
"""
