"""The arithmetic of the training method `auto`, which needs no framework (docs/guides/training/non-iid-data.md).

The constants of `momentum`, `momentum_limits`, `drift`, `floor`, `second_moments` and `batch_norm` define the recipe.
Other values need a new version in `swarmp2p.ml.merge.method_tensors`.
"""
