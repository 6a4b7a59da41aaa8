"""What a learner's weights currently consist of, and the events that change it."""

from swarmp2p.core.types import Digest


class TrainingState:
    """The relation between a learner's weights, the swarm's models and this member's updates.

    Only the `on_…` methods change it. In a round, a model is chosen and loaded, batches are trained, and an update is
    written and published.
    """

    def __init__(self) -> None:
        self.loaded_model: tuple[Digest, int] | None = None
        """The digest of the model that was last loaded into the learner, and the number of merges that produced it."""
        self.final_model: Digest | None = None
        """The best model, while it stands in for `loaded_model` because the swarm has stopped."""
        self.has_trained_weights = False
        """Whether the learner has trained an update since a model was last loaded into it."""
        self.update_base: Digest | None = None
        """The model from which the last update was trained."""
        self.has_stepped_ahead = False
        """Whether the weights contain a share of the stored residual (see `swarmp2p.ml.merge.step_ahead`)."""
        self.has_linked_local_model = False
        """Whether the file of the last update's weights is already kept as the local model for the final evaluation."""
        self.unpublished_base: Digest | None = None
        """The model from which the learner has trained batches that are not yet part of an update."""
        self._batches = 0

    def unpublished_batches(self, base: Digest | None) -> int:
        """Return the number of batches that were trained from `base` and are not yet part of an update."""
        return self._batches if base is not None and base == self.unpublished_base else 0

    def on_model_chosen(self, digest: Digest, merges: int) -> None:
        self.loaded_model = digest, merges
        self.final_model = None

    def on_load_started(self) -> None:
        """Give up the trained weights now, because a load that is cancelled still completes in its thread."""
        self.has_trained_weights = False

    def on_line_ended(self) -> None:
        """Record that nothing of the weights may be mixed into the next model."""
        self.has_trained_weights = False
        self.unpublished_base = None

    def on_stepped_ahead(self) -> None:
        self.has_stepped_ahead = True

    def on_residual_share_gone(self) -> None:
        """Record that an update has taken the share of the residual, or that other weights replace it."""
        self.has_stepped_ahead = False

    def on_batches_trained(self, base: Digest, batches: int) -> None:
        self._batches = self.unpublished_batches(base) + batches
        self.unpublished_base = base

    def on_batches_rebased(self, base: Digest) -> None:
        """Record that the batches since the last update now lie on top of the model `base`."""
        self.unpublished_base = base

    def on_batches_consumed(self) -> None:
        """Record that the batches were published, found unusable or overwritten."""
        self.unpublished_base = None

    def on_weights_saved(self, *, as_local_model: bool) -> None:
        self.has_linked_local_model = as_local_model

    def on_update_written(self, batches: int) -> None:
        self.has_trained_weights = batches > 0
        self.update_base = self.unpublished_base
