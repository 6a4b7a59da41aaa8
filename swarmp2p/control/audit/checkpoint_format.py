"""A checkpoint as JSON. Bytes are hexadecimal, and every value is checked for its type, because files are not trusted."""

from dataclasses import asdict
from typing import Any, get_type_hints

from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.core.chain_view import Member, RoundResult, View
from swarmp2p.core.checkpoint import Checkpoint
from swarmp2p.core.merge_tally import MemberTally, MergeTally


def encode_checkpoint(checkpoint: Checkpoint) -> dict[str, Any]:
    members = [_encode(member) for member in checkpoint.view.members]
    return {
        "state": _encode(checkpoint.view) | {"members": members},
        "results": {str(round_): _encode(result) for round_, result in checkpoint.results.items()},
        "judged": checkpoint.is_judged,
        "tally": asdict(checkpoint.tally),
    }


def decode_checkpoint(fields: Any, event_count: int) -> Checkpoint:
    """Parse the result of `encode_checkpoint`, or raise one of `MALFORMED_DATA_ERRORS`."""
    members = tuple(_decode(Member, member) for member in fields["state"]["members"])
    view = _decode(View, fields["state"], members=members)
    results = {int(round_): _decode(RoundResult, result) for round_, result in fields["results"].items()}
    if not all(0 < round_ <= view.head_round for round_ in results):
        raise ValueError("A checkpoint has the result of a round that does not lead to its model.")
    return Checkpoint(view, results, fields["judged"] is True, decode_tally(fields["tally"]), event_count)


def decode_tally(fields: Any) -> MergeTally:
    """Parse a tally that was stored with `asdict`."""
    return _decode(
        MergeTally,
        fields,
        members={owner: _decode(MemberTally, counts) for owner, counts in fields["members"].items()},
        owners={key: str(owner) for key, owner in fields["owners"].items()},
        discarded=[(int(first), int(last)) for first, last in fields["discarded"]],
        updates=[(str(owner), int(index), int(weight), str(cid)) for owner, index, weight, cid in fields["updates"]],
        merge_runs=[(int(start), int(stop), int(step)) for start, stop, step in fields.get("merge_runs", ())],
    )


def _encode(data: Any) -> dict[str, Any]:
    return {name: to_hex(value) if isinstance(value, bytes) else value for name, value in asdict(data).items()}


def _decode[DataT](kind: type[DataT], fields: Any, **collections: Any) -> DataT:
    types = get_type_hints(kind)
    scalars = {
        name: from_hex(value) if types[name] is bytes else types[name](value)
        for name, value in fields.items()
        if name not in collections
    }
    return kind(**scalars, **collections)
