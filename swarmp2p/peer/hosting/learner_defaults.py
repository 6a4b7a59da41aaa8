"""The terms that a founder's learner asks for in a new swarm, such as secure aggregation of its sums."""

from swarmp2p.control.terms.draft import Draft, Layer
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

_KEYS_THAT_DECIDE_ON_MASKS = ("rule", "codec", "apply", "rounds.fraction", "rewards.*")


def with_learner_defaults(draft: Draft, learner: object) -> Draft:
    """Add the settings that the learner asks for, where the user has chosen none."""
    default_terms = LearnerCapabilities(learner).default_terms
    members = draft.value("members")
    if default_terms is None or members is None:
        return draft
    return draft.with_defaults(default_terms(members, _leaves_masks_open(draft, members)), Layer.ADAPTER)


def _leaves_masks_open(draft: Draft, members: int) -> bool:
    """Return whether no chosen or inherited setting contradicts secure aggregation among all members."""
    chosen = Draft({key: each for key, each in draft.settings.items() if each.layer >= Layer.STORED})
    if any(key.matches(_KEYS_THAT_DECIDE_ON_MASKS) for key in chosen.settings):
        return False
    return bool(chosen.value("colluders", 0) + 2 <= members <= chosen.value("min_updates", members))
