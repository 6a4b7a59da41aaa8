"""What a learner whose model describes each class does with the classes of which its site has only a few rows.

The means of a class of one patient are that patient's row, and boosted trees close in on such a patient. Masks do not help,
because the merged model holds the same.
"""

import logging
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.site_minimum import SiteMinimum

MAX_RARE_OUTCOME_SHARE = 1 / 6
"""The share of a site's rows below which the smaller of two classes is a rare outcome, rather than part of a small site."""

_log = logging.getLogger(__name__)


def select_usable_rows(labels: NDArray[Any], classes: int, minimum: SiteMinimum) -> NDArray[np.bool_]:
    """Return which rows a site trains on. If there are none, it sits out.

    Args:
        labels: The class of each row.
        classes: The number of classes in the whole swarm.
        minimum: The site's minimum and consent.

    Raises:
        ConfigError: If the site has a few cases of a rare outcome. The model would underestimate its risk without them.
    """
    names, positions, counts = np.unique(labels, return_inverse=True, return_counts=True)
    is_small = counts < minimum.required
    is_usable: NDArray[np.bool_] = ~is_small[positions]
    if is_usable.all():
        return is_usable
    small_share, listed = 1 - is_usable.mean(), ", ".join(map(str, names[is_small]))
    if classes == 2 and small_share < MAX_RARE_OUTCOME_SHARE and not minimum.stays_out:
        raise minimum.ask(
            f"It has fewer than {minimum.required} rows of the class {listed}, which the model could reveal. Without "
            "them, the model would underestimate that class.",
            may_stay_out=False,
        )
    if classes == 2 or small_share > 1 / 2:
        return np.zeros_like(is_usable)
    _log.warning(
        "This site trains without its rows of these classes, of which it has fewer than %d: %s. The model will "
        "predict them only if another site has enough. %s",
        minimum.required,
        listed,
        minimum.consent_hint,
    )
    return is_usable
