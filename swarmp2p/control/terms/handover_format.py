"""The conversion between an `EarlierTraining` and the roster's `Handover` (docs/reference/protocol/network.md)."""

import json
import math
from typing import Any

from swarmp2p.control.terms.roster_facts import Handover
from swarmp2p.core.contributions import ignores_weights
from swarmp2p.core.handover import EarlierModel, EarlierTraining
from swarmp2p.core.merge_tally import MemberTally, MergeTally
from swarmp2p.core.types import NO_ADDRESS, NO_DIGEST, Address
from swarmp2p.core.untrusted_json import parse_untrusted_json

_ROLES = ("trains", "observes", "left")


def encode_handover(contract: Address, earlier: EarlierTraining, rule: str) -> Handover:
    """Return the fact for the swarm `contract`. `rule` is the merge rule of its predecessor."""
    return Handover(
        contract=contract,
        merges=earlier.merges,
        initial=_encode_model(earlier.initial, rule),
        best=_encode_model(earlier.best, rule),
        needs_vote=earlier.needs_vote,
        has_strict_votes=earlier.has_strict_votes,
    )


def decode_handover(fact: Handover) -> EarlierTraining | None:
    """Return what a fact says, or None if it is malformed."""
    try:
        initial = _decode_model(fact.initial)
        best = _decode_model(fact.best) if fact.best else None
        return EarlierTraining(_require_count(fact.merges), initial, best, fact.needs_vote, fact.has_strict_votes)
    except (LookupError, TypeError, ValueError):
        return None


def _encode_model(model: EarlierModel | None, rule: str) -> str:
    if model is None:
        return ""
    members = [
        [
            owner,
            "left" if member.has_left else "observes" if member.is_observer else "trains",
            member.weight,
            member.merges,
            member.possible_merges,
            member.equal_shares if ignores_weights(rule) else member.weighted_shares,
        ]
        for owner, member in sorted(model.tally.members.items())
    ]
    fields = {
        "digest": model.digest.hex(),
        "number": model.number,
        "round": model.round,
        "merges": model.tally.merges,
        "uncounted": model.tally.uncounted_merges,
        "members": members,
    }
    return json.dumps(fields, separators=(",", ":"))


def _decode_model(text: str) -> EarlierModel:
    fields = parse_untrusted_json(text.encode())
    tally = MergeTally(merges=_require_count(fields["merges"]), uncounted_merges=_require_count(fields["uncounted"]))
    for owner, role, weight, merges, possible_merges, shares in fields["members"]:
        if role not in _ROLES or not 0 <= shares < math.inf:
            raise ValueError("invalid member")
        key = _require_hex(owner, len(NO_ADDRESS)).hex()
        tally.members[key] = MemberTally(
            key,
            is_observer=role == "observes",
            has_left=role == "left",
            weight=_require_count(weight),
            merges=_require_count(merges),
            possible_merges=_require_count(possible_merges),
            weighted_shares=shares,  # The earlier rule has decided, whichever kind the later one is.
            equal_shares=shares,
        )
    digest = _require_hex(fields["digest"], len(NO_DIGEST))
    return EarlierModel(digest, _require_count(fields["number"]), tally, _require_count(fields["round"]))


def _require_count(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ValueError("not a count")
    return value


def _require_hex(text: str, size: int) -> bytes:
    if len(value := bytes.fromhex(text)) != size:
        raise ValueError("wrong length")
    return value
