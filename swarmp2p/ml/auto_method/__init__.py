"""The arithmetic of the training method `auto`, which needs no framework (docs/guides/training/non-iid-data.md).

The constants of `momentum`, `drift`, `second_moments` and `batch_norm` define version 1 of the recipe, and version 2 adds
those of `momentum_limits`. Other values need a new version in `swarmp2p.ml.merge.method_tensors`.
"""
