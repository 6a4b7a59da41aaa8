"""Discovery of the classes that a PyTorch dataset labels, and of the layer that predicts them."""

import math
from collections.abc import Mapping
from numbers import Integral
from typing import Any

from torch import nn
from torch.utils.data import ConcatDataset, Subset


def find_dataset_classes(dataset: Any) -> dict[int, str]:
    """Return the class name for each label of a torchvision or Hugging Face dataset, as far as they are known."""
    if isinstance(dataset, Subset):
        return find_dataset_classes(dataset.dataset)
    if isinstance(dataset, ConcatDataset):
        # If the parts disagree, the one with the fewest classes has the shifted labels, which must not stay hidden.
        parts = sorted(map(find_dataset_classes, dataset.datasets), key=len, reverse=True)
        return {label: name for part in parts for label, name in part.items()}
    if getattr(dataset, "target_transform", None) is not None:
        return {}
    labels = getattr(dataset, "class_to_idx", None)
    if isinstance(labels, Mapping) and all(isinstance(label, Integral) for label in labels.values()):
        classes = {int(label): str(name) for name, label in labels.items()}
        has_merged_classes = len(classes) < len(labels)
        return {} if has_merged_classes or _was_relabeled(dataset, classes) else classes
    names = getattr(dataset, "classes", None)
    if isinstance(features := getattr(dataset, "features", None), Mapping):
        names = getattr(features.get("labels", features.get("label")), "names", names)
    is_named = isinstance(names, list | tuple) and all(isinstance(name, str) for name in names)
    return dict(enumerate(names or ())) if is_named else {}


def _was_relabeled(dataset: Any, classes: Mapping[int, str]) -> bool:
    """Return whether the `samples` of an `ImageFolder` were given labels that its `class_to_idx` does not know."""
    samples = getattr(dataset, "samples", None)
    pairs = (sample for sample in samples if isinstance(sample, tuple)) if isinstance(samples, list) else ()
    return any(len(pair) == 2 and isinstance(pair[1], int) and pair[1] not in classes for pair in pairs)


def find_output_weight(module: nn.Module) -> nn.Parameter | None:
    """Return the last matrix among the parameters if it can be a classifier's, which has one row for each class."""
    matrices = [each for each in module.parameters() if not nn.parameter.is_lazy(each) and each.ndim > 1]
    return matrices[-1] if matrices and math.prod(matrices[-1].shape[2:]) == 1 else None
