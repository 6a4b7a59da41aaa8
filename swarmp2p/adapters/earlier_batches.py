"""The place in its data from which a restarted learner continues, so that a seeded one does not repeat its first batches."""

from collections.abc import Iterator
from itertools import islice

MAX_REPLAYED_ROWS = 1_000_000
MAX_REPLAYED_BATCHES = 20_000
"""The limits on the earlier epochs whose shuffles are drawn again, which keep that to about a second."""


def locate_batch(earlier_batches: int, batches_per_epoch: int, rows: int) -> tuple[int, int]:
    """Return the whole epochs to skip, and the batches to skip in the next one. A long training skips fewer epochs."""
    epochs, batches = divmod(earlier_batches, max(1, batches_per_epoch))
    max_epochs = min(MAX_REPLAYED_ROWS // max(1, rows), MAX_REPLAYED_BATCHES // max(1, batches_per_epoch))
    return epochs % (max_epochs + 1), batches


def skip_earlier_batches[BatchT](
    batches: Iterator[BatchT], earlier_batches: int, rows: int, batches_per_epoch: int
) -> Iterator[BatchT]:
    """Return an endless iterator over the indices of batches, advanced by about `earlier_batches`."""
    epochs, offset = locate_batch(earlier_batches, batches_per_epoch, rows)
    return islice(batches, epochs * batches_per_epoch + offset, None)
