"""Detection of training that leaves the shared weights as they were, as with an optimizer of another model object.

A converged model does not change either, so only a learner that has changed nothing since its start is suspect. The
weights are compared by checksum with those that were loaded, which may be a mix of several models.
"""

import logging
import zlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from swarmp2p.core.contributions import MIN_MERGES_FOR_WARNING
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.chunk_layout import TensorElementRange, TensorElementReader, iter_tensor_element_batches
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.ml.tabular.scaling import is_scaler_tensor
from swarmp2p.ml.update_size import TensorRole, tensor_roles

_log = logging.getLogger(__name__)


class UnchangedTrainingDetector:
    """The comparison of one learner's weights before and after its training. `subject` names its member in warnings.

    Attributes:
        unchanged_since: The round since which training has changed nothing, once that is certain.
        may_have_converged: Whether training has changed the weights, but perhaps not in the latest round.
        number_round: Returns the number under which a warning names a round.
    """

    def __init__(self, subject: str = "this member") -> None:
        self.unchanged_since: int | None = None
        self.may_have_converged = False
        self.number_round: Callable[[int], int] = int
        self._subject = subject
        self._loaded: list[tuple[TensorElementRange, int]] = []
        self._unchanged_rounds: set[int] = set()
        self._changing_part: TensorElementRange | None = None
        """Some elements that training has changed. Once they are known, the rest of the model is no longer read."""

    def resume(self, unchanged_since: int | None, *, may_have_converged: bool) -> None:
        """Continue with the attributes from before a restart. The next training shows whether a mistake was fixed."""
        self._unchanged_rounds = set() if unchanged_since is None else {unchanged_since}
        self.may_have_converged = may_have_converged

    def on_loaded(self, model: Path, schema: ModelFileSchema) -> None:
        """Remember the weights from which the learner trains next."""
        file = memory_map_model_file(model)
        parts = [self._changing_part] if self._changing_part else _list_trainable_parts(schema)
        self._loaded = [(part, zlib.crc32(file.read(part).data)) for part in parts]

    def review(self, weights: TensorElementReader, round_: int, trained_tensors: Collection[str] = ()) -> None:
        """Compare the weights after a round's training. Each of the `trained_tensors` is expected to change."""
        if not self._loaded:
            return
        changed: dict[str, TensorElementRange] = {}
        for part, checksum in self._loaded:
            if part.tensor.name not in changed and zlib.crc32(weights.read(part).data) != checksum:
                changed[part.tensor.name] = part
        if self._changing_part is not None:
            self.may_have_converged = not changed
        elif changed:
            if not self.may_have_converged:
                compared = {part.tensor.name for part, _ in self._loaded}
                self._warn_of_unchanged_tensors(compared.intersection(trained_tensors) - changed.keys())
            self._changing_part = [*changed.values()][-1]
            self._loaded = []
            self.unchanged_since = None
            self.may_have_converged = False
        elif not self.may_have_converged and self.unchanged_since is None:
            self._unchanged_rounds.add(round_)
            if len(self._unchanged_rounds) >= MIN_MERGES_FOR_WARNING:
                self.warn(min(self._unchanged_rounds))

    def warn(self, since: int) -> None:
        """Log once that the training has changed nothing from the round `since` on."""
        if self.unchanged_since is None:
            self.unchanged_since = since
            _log.warning(
                "The training at %s has changed no weight since round %d, so the swarm learns nothing from its data. "
                "Check that the optimizer and the training step use the model or arrays that are shared, and that the "
                "learning rate is not zero.",
                self._subject,
                self.number_round(since),
            )

    def _warn_of_unchanged_tensors(self, names: Collection[str]) -> None:
        if names:
            _log.warning(
                "The training at %s has not changed the array %s. Either store each new array back in the weights "
                "dict, or update it in place (`w -= …` instead of `w = w - …`). If the array is a constant, mark it "
                "with `setflags(write=False)`.",
                self._subject,
                min(names),
            )


def _list_trainable_parts(schema: ModelFileSchema) -> Iterable[TensorElementRange]:
    """Leave out the tensors that change without an optimizer, such as the statistics of normalization layers."""
    roles = tensor_roles(schema)
    names = schema.by_name().keys()
    ignored_roles = {TensorRole.RUNNING_STATISTICS}
    if TensorRole.TRAINED in roles.values():  # With another model's optimizer, no tensor may be listed as trainable.
        ignored_roles.add(TensorRole.OTHER_STATE)
    ignored = AUTO_TENSORS | {
        name
        for name in names
        if roles.get(name) in ignored_roles or name.endswith("num_batches_tracked") or is_scaler_tensor(name, names)
    }
    return (part for part in iter_tensor_element_batches(schema) if part.tensor.name not in ignored)
