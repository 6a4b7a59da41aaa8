"""The two ways in which a local record comes to begin at a checkpoint instead of the swarm's first event.

`drop_old_rounds` replaces the start of a record, which it audits first. `read_checkpoint` asks the chain for its present
state, so that a member which joins an old swarm does not copy the rounds before it.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice, takewhile
from pathlib import Path

from swarmp2p.common.files import open_atomic_write
from swarmp2p.control.audit.record import audit_entries
from swarmp2p.control.audit.record_file import RecordEntry, encode_header, iter_entries, read_salt
from swarmp2p.control.chain.block_numbers import find_deployment_block
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import (
    FIRST_WINDOW_BLOCKS,
    Logs,
    decode_logs_without_calls,
    event_name_of,
    get_swarm_event_topics,
    read_logs,
)
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import RoundResult, View
from swarmp2p.core.checkpoint import KEPT_ANCESTORS, MEMBERSHIP_EVENTS, Checkpoint, tally_without_merges
from swarmp2p.core.contract_events import Enrolled, KeyNamed, Opened, Reopened, RolledBack, SwarmContractEvent, Updated
from swarmp2p.core.errors import ChainUnreachable

_RETURN_EVENTS = ("RolledBack", "Reopened")


def drop_old_rounds(path: Path, manifest: Manifest, kept_bytes: int) -> None:
    """Replace all but about the last `kept_bytes` of a record with a checkpoint, in one atomic step. This call blocks.

    Raises:
        RecordInvalid: If the record is damaged, or the part to drop fails the audit. The file is then unchanged.
    """
    salt, first_kept = read_salt(path, manifest), path.stat().st_size - kept_bytes
    logs: Logs = []
    transactions: dict[str, dict[str, object]] = {}

    is_confirmed = True

    def read_old_entries() -> Iterator[RecordEntry]:
        nonlocal is_confirmed
        for _, entry in takewhile(lambda item: item[0] < first_kept, iter_entries(path, manifest)):
            logs[:] = _select_checkpoint_logs([*logs, *entry.logs])
            transactions.update(entry.transactions)
            for unused in transactions.keys() - {log["transactionHash"] for log in logs}:
                del transactions[unused]
            is_confirmed = entry.confirmed
            yield entry

    record, model = audit_entries(path, manifest, salt, read_old_entries())
    view = record.history.view
    rounds = {*islice(model.lineage(view.head_round), 1 + KEPT_ANCESTORS), view.best_round} - {0}
    results = {round_: model.results[round_] for round_ in rounds}
    checkpoint = Checkpoint(view, results, model.judged, record.history.tally(view.head_round), len(logs))
    with open_atomic_write(path, temporary=path.with_name(f".{path.name}.part")) as file:
        file.write(encode_header(manifest, salt, has_checkpoint=True))
        file.write(RecordEntry(logs, transactions, is_confirmed, checkpoint).encode())
        for offset, entry in iter_entries(path, manifest):
            if offset >= first_kept:
                file.write(entry.encode())


def _select_checkpoint_logs(logs: Logs) -> Logs:
    """Return the changes of the membership, followed by all logs of the last round."""
    names = [*map(event_name_of, logs)]
    opening = max((position for position, name in enumerate(names) if name == "Opened"), default=0)
    return [log for position, log in enumerate(logs) if position >= opening or names[position] in MEMBERSHIP_EVENTS]


async def read_checkpoint(contract: SwarmContract, manifest: Manifest, view: View) -> tuple[Checkpoint, Logs] | None:
    """Return the checkpoint of a state that the chain has shown, with its logs.

    Return None if the head is not the last merged model. The state then hides whether any model was judged.

    Raises:
        ChainUnreachable: If the node's logs do not match `view`, as when it lags.
    """
    rpc, last = contract.rpc, view.block_number
    first = await find_deployment_block(rpc, manifest.contract, last, manifest.transaction)
    recent, start, span = Logs(), last + 1, FIRST_WINDOW_BLOCKS
    while start > first and not any(event_name_of(log) == "Opened" for log in recent):
        start, end = max(first, start - span), start - 1
        recent = [*await read_logs(rpc, manifest.contract, get_swarm_event_topics(), start, end), *recent]
        span *= 2
    topics = get_swarm_event_topics((*MEMBERSHIP_EVENTS, *_RETURN_EVENTS))
    logs = [*await read_logs(rpc, manifest.contract, topics, first, start - 1), *recent]
    returns = (event.round for event in decode_logs_without_calls(logs) if isinstance(event, RolledBack | Reopened))
    if max(returns, default=0) >= view.head_round:
        return None
    logs = _select_checkpoint_logs(logs)
    events = decode_logs_without_calls(logs)
    if not _explains(events, view):
        raise ChainUnreachable("The blockchain node has not returned the latest events yet.")
    # Until a model is judged, the contract shows the head as the best one. Version 1 starts with the genesis instead.
    is_judged = view.judged_round == view.head_round or view.best_round != view.head_round
    tally = tally_without_merges(view, events, is_judged=is_judged)
    return Checkpoint(view, await _read_results(contract, view), is_judged, tally, len(logs)), logs


def _explains(events: Iterable[SwarmContractEvent], view: View) -> bool:
    round_, updates, accounts = 0, 0, set()
    for event in events:
        round_ = event.round if isinstance(event, Opened) else round_
        updates += isinstance(event, Updated)
        if isinstance(event, Enrolled | KeyNamed):
            accounts.add(event.key if isinstance(event, KeyNamed) else event.address)
    return (round_, updates) == (view.round, view.count) and all(each.address in accounts for each in view.members)


async def _read_results(contract: SwarmContract, view: View) -> Mapping[int, RoundResult]:
    results, round_ = dict[int, RoundResult](), view.head_round
    while round_ and len(results) <= KEPT_ANCESTORS:
        results[round_] = await contract.result(round_)
        round_ = results[round_].parent_round
    if view.best_round:
        results[view.best_round] = await contract.result(view.best_round)
    if results[view.head_round].merged != view.head:
        raise ChainUnreachable("The blockchain node has not returned the latest merge yet.")
    return results
