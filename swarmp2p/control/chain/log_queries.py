"""The questions about a swarm's whole history that a peer asks at every start."""

from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.history import Logs, decode_event_arguments, event_name_of
from swarmp2p.control.chain.json_rpc import Json, to_hex
from swarmp2p.control.chain.log_scan import LogQuery
from swarmp2p.core.types import Address

MAX_REMEMBERED_UPDATES = 64
"""The number of a member's latest updates among which a repeated one is recognized.

A peer resubmits only its latest update. An older digest that returns was trained again, and so counts again.
"""


def _add_enrollments(summary: Logs, logs: Logs) -> Logs:
    fields = ("blockNumber", "transactionHash", "topics", "data")
    return [*summary, *({name: log[name] for name in fields} for log in logs)]


ENROLLMENT_LOGS = LogQuery("enrollments", ("Enrolled", "KeyNamed"), [], _add_enrollments)
"""The query for the logs of all enrollments and node keys. Their signatures are fetched and verified each time."""


def build_update_count_query(member: Address, *, masked: bool) -> LogQuery:
    """Return the query whose summary has the `count` of a member's distinct updates.

    If the swarm is `masked`, only the round after a `Joined` event has updates. The others have keys.
    """

    def extend(summary: Json, logs: Logs) -> Json:
        count, digests, masking_round = summary["count"], summary["digests"], summary["masking_round"]
        for log in logs:
            name = event_name_of(log)
            event = decode_event_arguments(load_compiled_contract(), name, log)
            if name == "Joined":
                masking_round = event["round"] + 1
            elif event["address"] == member and (not masked or event["round"] == masking_round):
                digest = to_hex(event["digest"])
                if digest not in digests:
                    count += 1
                digests = [*(other for other in digests if other != digest), digest][-MAX_REMEMBERED_UPDATES:]
        return {"count": count, "digests": digests, "masking_round": masking_round}

    name = f"{'masked-updates' if masked else 'updates'}-{member.hex()}"
    return LogQuery(name, ("Updated", "Joined"), {"count": 0, "digests": [], "masking_round": None}, extend)
