"""The name that stored pickles of a `BoostingLearner` refer to."""


class RestartingMaskedSite:
    """A placeholder that lets such a pickle load. The learner then discards it."""
