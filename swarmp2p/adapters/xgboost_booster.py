"""The parts of an XGBoost model besides its trees, with which pooled trees become an `xgboost.Booster`."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import accumulate, pairwise
from typing import Any, Self

import numpy as np
import xgboost
from numpy.typing import NDArray

from swarmp2p.adapters.xgboost_trees import ROLLBACK_HINT, PooledTrees, Slots
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.core.untrusted_json import parse_untrusted_json

DEFAULT_INTERCEPT = 0.5
"""XGBoost's `base_score` if it is neither passed nor estimated."""
_JSON_FORMAT_VERSION = [3, 2, 0]
_MAX_SIZE = 2**30


def read_learner_json(booster: xgboost.Booster) -> dict[str, Any]:
    """Return a booster's model in XGBoost's JSON format."""
    learner: dict[str, Any] = json.loads(booster.save_raw("json"))["learner"]
    return learner


def read_intercept(learner: Mapping[str, Any]) -> NDArray[np.float32]:
    """Return the `base_score` of each output in a result of `read_learner_json`."""
    return np.array(json.loads(learner["learner_model_param"]["base_score"]), np.float32, ndmin=1)


def format_intercept(intercept: NDArray[np.float32]) -> str:
    """Return the exact value of XGBoost's parameter `base_score`."""
    return json.dumps(intercept.tolist())


@dataclass(frozen=True, slots=True)
class BoosterLayout:
    """A model's objective, outputs and columns. They do not depend on a site's rows, and the initial model stores them."""

    objective: dict[str, Any]
    classes: int
    targets: int
    columns: int
    feature_names: list[str]
    feature_types: list[str]
    categories: dict[str, Any]
    """XGBoost's record of each column's categories, with which it recodes the rows that it predicts."""

    @classmethod
    def from_learner_json(cls, learner: Mapping[str, Any]) -> Self:
        """Return the layout of a booster that has trained one step."""
        sizes = learner["learner_model_param"]
        return cls(
            learner["objective"],
            int(sizes["num_class"]),
            int(sizes["num_target"]),
            int(sizes["num_feature"]),
            learner["feature_names"],
            learner["feature_types"],
            learner["gradient_booster"]["model"]["cats"],
        )

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read an untrusted result of `serialize`. XGBoost would use its sizes and indices unchecked.

        Raises:
            LookupError, TypeError, ValueError: If it is malformed.
        """
        layout = cls(**parse_untrusted_json(text))
        sizes = (layout.classes + 1, layout.targets, layout.columns)
        if not all(type(size) is int and 0 < size < _MAX_SIZE for size in sizes):
            raise ValueError("invalid size")
        if layout.is_multiclass and layout.objective["softmax_multiclass_param"]["num_class"] != str(layout.classes):
            raise ValueError("invalid number of classes")
        encodings = layout.categories["enc"]
        if any(
            len(each) not in (0, layout.columns) for each in (layout.feature_names, layout.feature_types, encodings)
        ):
            raise ValueError("invalid number of columns")
        counts = [len(_read_categories(encoding)) for encoding in encodings]
        segments = [*accumulate(counts, initial=0)]
        order = layout.categories["sorted_idx"]
        if (segments[-1] and layout.categories["feature_segments"] != segments) or len(order) != segments[-1]:
            raise ValueError("invalid number of categories")
        if any(sorted(order[begin:end]) != [*range(end - begin)] for begin, end in pairwise(segments)):
            raise ValueError("invalid order of categories")
        return layout

    def serialize(self) -> str:
        """Return the layout as a value of a model's metadata."""
        return json.dumps(asdict(self))

    @property
    def outputs(self) -> int:
        """The number of trees in a boosting step."""
        return max(self.classes, self.targets)

    @property
    def is_multiclass(self) -> bool:
        """Whether the outputs are the scores of a softmax."""
        return str(self.objective["name"]).startswith("multi:")

    def list_inputs(self) -> Sequence[str] | None:
        """Return the column names, with each categorical column expanded to names such as `ward=surgery`.

        Trees refer to both columns and categories by position.
        """
        if not self.feature_names or not self.categories["enc"]:
            return self.feature_names or None
        names = []
        for column, encoding in zip(self.feature_names, self.categories["enc"], strict=True):
            names += [f"{column}={value}" for value in _read_categories(encoding)] or [column]
        return names

    def build_booster(
        self, trees: PooledTrees, slots: Slots, intercept: NDArray[np.float32], params: Mapping[str, Any]
    ) -> xgboost.Booster:
        """Return a booster with the trees in `slots`.

        Raises:
            SchemaMismatch: If a tree or the intercept is malformed.
        """
        model = {
            "cats": self.categories,
            "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(slots))},
            "iteration_indptr": [*range(0, len(slots) + 1, self.outputs)],
            "tree_info": (slots[:, 1] % self.outputs).tolist(),
            "trees": [trees.to_json(member, slot, number, self.columns) for number, (member, slot) in enumerate(slots)],
        }
        name = self.objective["name"]
        lowest = 0 if name.endswith(("logistic", "poisson", "gamma", "tweedie", "cox", "aft")) else -np.inf
        highest = 1 if name.endswith("logistic") else np.inf
        if not (np.isfinite(intercept) & (intercept >= lowest) & (intercept <= highest)).all():
            raise SchemaMismatch(
                f"The aggregated XGBoost model is malformed: its intercept is impossible for the objective {name}.",
                f"Use the same objective at every site. {ROLLBACK_HINT}",
            )
        sizes = {"num_class": self.classes, "num_target": self.targets, "num_feature": self.columns}
        learner = {
            "attributes": {},
            "feature_names": self.feature_names,
            "feature_types": self.feature_types,
            "gradient_booster": {"name": "gbtree", "model": model},
            "learner_model_param": {
                "base_score": format_intercept(intercept),
                "boost_from_average": "0",
                **{key: str(size) for key, size in sizes.items()},
            },
            "objective": self.objective,
        }
        text = json.dumps({"learner": learner, "version": _JSON_FORMAT_VERSION}, ensure_ascii=False)
        return xgboost.Booster(dict(params), model_file=bytearray(text.encode()))


def _read_categories(encoding: Mapping[str, Any]) -> list[Any]:
    if "offsets" not in encoding:
        return [*encoding["values"]]
    # String categories are concatenated in one array of signed bytes.
    text = bytes(value % 256 for value in encoding["values"])
    offsets = encoding["offsets"]
    if not all(0 <= begin <= end <= len(text) for begin, end in pairwise(offsets)):
        raise ValueError("invalid offsets of categories")
    return [text[begin:end].decode(errors="replace") for begin, end in pairwise(offsets)]
