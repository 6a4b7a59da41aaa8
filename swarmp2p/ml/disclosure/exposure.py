"""What other members see of a learner's updates."""

from typing import Literal, NamedTuple

ROLL_TENSOR = "sums.roll"
"""The tensor of a model whose sums must always be masked with the same partners."""


class Exposure(NamedTuple):
    """The facts by which a learner decides what it may send. Only its node or its simulation knows them."""

    kind: Literal["readable", "masked_sums", "masked", "private", "lent"] = "readable"
    """Whether others read the updates, or only their total. `masked_sums` permits trees, which a total does not hide.
    A model that one site trains alone is `private`, or `lent` if other members will test it.
    """
    colluders: int = 1
    """The number of members that may subtract their own parts from a total."""
    secret: str = ""
    """A value that no other member knows, and that survives a restart."""

    @property
    def is_masked(self) -> bool:
        """Whether others see only the total of all members."""
        return self.kind in ("masked_sums", "masked")

    @property
    def is_alone(self) -> bool:
        """Whether no update leaves the site."""
        return self.kind in ("private", "lent")
