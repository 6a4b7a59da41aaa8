"""The parts that the adapters for Flower apps and NVIDIA FLARE jobs share.

Apart from the bounded TOML parser, these three packages use only the public interfaces of swarmp2p, so they also show how
to write such an adapter.
"""
