"""The exchange of one tree per site through a weighted mean.

As with XGBoost, a site writes into its own row of a tensor, where all others have zeros. Here it also writes a 1, which
arrives as its share of the weights, so the mean can be undone for any weights. A site picks a free row at random and
recognizes it by a tag. Two sites that picked the same row find their tags mixed, and pick again.
"""

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.tabular.scaling import FloatArray

SLOTS = 64
TAG_LENGTH = 4
HEADER_LENGTH = 3 + TAG_LENGTH
"""A slot's header holds the 1, the site's number of rows, the squared length of its tag, and the tag."""
MIN_SHARE = 1e-4
"""The share below which a slot counts as free, because secure aggregation leaves rounding errors in it."""
_TAG_TOLERANCE = 0.01
SITE_FILTER_LENGTH = 1024
"""The length of the Bloom filter by which sites notice a new one. Unlike the slots, it has no collisions to resolve."""


def claim_slot(merged: FloatArray, tag: FloatArray, rows: int, rng: np.random.Generator) -> tuple[int, FloatArray]:
    """Return a site's slot and the headers for its update, given those of the merged model."""
    own = _find_slots(merged, tag)
    free = np.setdiff1d(np.arange(SLOTS), _read_headers(merged)[0])
    slot = int(own[0] if len(own) else rng.choice(free) if len(free) else rng.integers(SLOTS))
    update = np.zeros_like(merged)
    update[slot] = [1, np.log10(rows), tag @ tag, *tag]
    return slot, update


def mark_site(tag: FloatArray) -> FloatArray:
    """Return the Bloom filter that contains only the site with this tag."""
    return np.bincount((tag * SITE_FILTER_LENGTH).astype(np.intp), minlength=SITE_FILTER_LENGTH).astype(np.float64)


def is_marked(model: Tensors, tag: FloatArray) -> bool:
    """Return whether a tag is in the model's Bloom filter."""
    return bool(_read_filter(model)[mark_site(tag) > 0].all())


def has_trained(merged: FloatArray, tag: FloatArray) -> bool:
    """Return whether the site with this tag has a slot with more than the one row that it claims if it only evaluates."""
    return has_training_site(merged[_find_slots(merged, tag)])


def _read_filter(model: Tensors) -> NDArray[np.bool_]:
    return np.asarray((model["fit.sites"] > 0.5) | (model["sums.sites"] > MIN_SHARE))


def read_training_sites(marks: FloatArray) -> tuple[int, float]:
    """Return the number of sites in the mean of their filters, and their share. A site that only evaluates has none."""
    present = marks[marks > MIN_SHARE]
    return -(-len(present) // TAG_LENGTH), float(present.sum()) / TAG_LENGTH


def has_training_site(merged: FloatArray) -> bool:
    """Return whether any slot has more than the one row that a site claims if it only evaluates."""
    return bool((_read_headers(merged)[1][:, 1] > np.log10(1.5)).any())


def has_idle_site(merged: FloatArray) -> bool:
    """Return whether any slot has the one row that a site claims if it only evaluates."""
    return bool((_read_headers(merged)[1][:, 1] < np.log10(1.5)).any())


def count_rows(merged: FloatArray) -> float:
    """Return the number of rows at the sites of a round. It is too low while two sites share a slot."""
    return max(1.0, float((10 ** _read_headers(merged)[1][:, 1].clip(0, 12)).sum()))


def read_slots(merged: FloatArray, contents: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Return the share and the untrusted content of each slot that one site has written."""
    used, headers = _read_headers(merged)
    tag_variance = headers[:, 2] - np.square(headers[:, -TAG_LENGTH:]).sum(axis=1)
    used = used[np.abs(tag_variance) < 1e-10]
    return merged[used, 0], contents[used] / merged[used, :1]


def _find_slots(merged: FloatArray, tag: FloatArray) -> NDArray[np.intp]:
    used, headers = _read_headers(merged)
    return np.asarray(used[np.abs(headers[:, -TAG_LENGTH:] - tag).max(axis=1) < _TAG_TOLERANCE])


def _read_headers(merged: FloatArray) -> tuple[NDArray[np.intp], FloatArray]:
    used = np.flatnonzero(merged[:, 0] > MIN_SHARE)
    return used, merged[used] / merged[used, :1]
