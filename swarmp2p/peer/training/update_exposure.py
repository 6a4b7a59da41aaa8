"""What a swarm's merge rule shows of a member's updates."""

import hmac

from swarmp2p.control.terms.manifest import secure_aggregation_group_size
from swarmp2p.control.terms.manifest_schema import hides_only_sums
from swarmp2p.ml.disclosure.exposure import Exposure


def find_exposure(rule: str, colluders: int, key: bytes = b"") -> Exposure:
    """Return the facts for a member's learner. Its secret derives from `key`, and does not reveal that."""
    secret = hmac.digest(key, b"swarmp2p learner", "sha256").hex() if key else ""
    if secure_aggregation_group_size(rule) != 1:  # The totals of changing groups reveal their differences.
        return Exposure("readable", max(1, colluders), secret)
    return Exposure("masked_sums" if hides_only_sums(rule) else "masked", max(1, colluders), secret)
