"""A peer's status, provided to programs and written to a file in its home.

The file lets a dashboard on the same machine show the status, regardless of how the peer was started.
"""

import contextlib
import json
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

import trio
from multiformats import CID

from swarmp2p.common.files import write_atomically
from swarmp2p.core.errors import QuotaExceeded
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.messages import Attestation, Claim
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.round_rules import best_model
from swarmp2p.core.types import Address, Phase, iter_bits
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.peer.context import Context
from swarmp2p.peer.events import Status
from swarmp2p.peer.member_versions import MemberVersions
from swarmp2p.peer.round_log import membership_expiry_message
from swarmp2p.peer.task_reconciler import ActionTaskReconciler


def latest_global_model_cid(context: Context) -> CID:
    """Return the CID of the latest merged model, or of the initial model if there is none."""
    return cid(context.view.head, context.config.size)


def best_global_model_cid(context: Context) -> CID:
    """Return the CID of the best merged model according to the members' validation reports, or of the latest one if
    there were none.
    """
    return cid(best_model(context.view, context.config.contracts), context.config.size)


def build_status(ctx: Context, reconciler: ActionTaskReconciler | None, isolation_reasons: tuple[str, ...]) -> Status:
    """Return a snapshot of what a peer is doing and which members the round is waiting for.

    `isolation_reasons` is the latest explanation of why no other member could be reached.
    """
    view = ctx.view
    waiting = view.wait_for & ~ready_members(view, ctx.store) if view.phase is Phase.COLLECTING else 0
    members = {m.index: m.address for m in view.members}
    network = ctx.host.status()
    return Status(
        round=view.round,
        phase=view.phase.name.lower(),
        head=latest_global_model_cid(ctx),
        best=best_global_model_cid(ctx),
        waits_for=tuple(f"0x{members[i].hex()}" for i in iter_bits(waiting) if i in members),
        doing=tuple(type(action).__name__ for action in (reconciler.running if reconciler else [])),
        connected=tuple(f"0x{a.hex()}" for a in sorted(network.connected)),
        trying=tuple(
            f"0x{t.address.hex()} at {', '.join(t.multiaddrs)}: {t.problem or 'not connected yet'}"
            for t in network.targets
            if not t.connected
        ),
        trouble=_current_peer_error_message(ctx, reconciler),
        merged_rounds=view.merged_rounds,
        max_rounds=view.max_rounds,
        trained=ctx.learner.progress(),
        interval=ctx.interval,
        received=sum(ctx.fetcher.received.values()),
        sent=ctx.live.bytes_sent,
        relayed=0 if ctx.tls is None else ctx.tls.relay.splicer.total_bytes_copied(),
        unreached=() if network.connected else isolation_reasons,
    )


def _current_peer_error_message(ctx: Context, reconciler: ActionTaskReconciler | None) -> str | None:
    expiry_message = membership_expiry_message(ctx.view.member(ctx.store.me), ctx.clock())
    return expiry_message or (str(reconciler.last_error) if reconciler and reconciler.last_error else None)


STATUS_FILE = "status.json"
STATUS_REFRESH_REQUEST_FILE = "status.asked"
"""The name of an empty file that each reader touches to request status updates."""
STATUS_REQUEST_TTL = 30.0
"""Seconds for which the status file is kept up to date after it was last read."""
STATUS_POLL_INTERVAL = 1.0
"""Seconds between checks for a changed status."""
STATUS_FILE_HEARTBEAT_INTERVAL = 5.0
"""Seconds after which an unchanged status file is rewritten. A file three times this old indicates a dead peer."""

STATUS_RESPONSE_TIMEOUT = 3.0
"""Seconds within which a running peer responds to a status request."""


def status_to_json(status: Status, contract: Address, me: Address, round_: RoundMergeState | None) -> dict[str, Any]:
    """Convert a peer's status to JSON-serializable values, adding which members are known to have merged each slice
    (range of chunks) of the model.
    """
    merged: dict[int, set[str]] = {}
    for signer, messages in ({} if round_ is None else round_.signed).items():
        for message in messages.values():
            body = message.body
            slices = (
                [body.slice]
                if isinstance(body, Claim)
                else iter_bits(body.mask)
                if isinstance(body, Attestation)
                else ()
            )
            for slice_ in slices:
                merged.setdefault(slice_, set()).add(f"0x{signer.hex()}")
    values = {field.name: getattr(status, field.name) for field in fields(status)}
    return values | {
        "head": str(status.head),
        "best": str(status.best),
        "contract": f"0x{contract.hex()}",
        "address": f"0x{me.hex()}",
        "merged": {str(slice_): sorted(merged[slice_]) for slice_ in sorted(merged)},
    }


async def maintain_status_file(context: Context, status: Callable[[], Status]) -> None:
    """Keep the status file up to date while it has readers, until cancelled.

    Nothing depends on the file, so a full disk is tolerated.
    """
    home, contract, me = context.home.path, context.contract.address, context.store.me
    versions = MemberVersions(context.host)

    def snapshot(privacy: Mapping[str, Any] | None) -> dict[str, Any]:
        extra: dict[str, Any] = {
            "metrics": dict(context.learner.metrics),
            "privacy": privacy,
            "listens": context.host.multiaddrs(),
            "versions": versions.to_json(),
        }
        if context.tls is not None:
            extra["dialled_by"] = [
                f"0x{member.hex()}" for member in filter(context.tls.host.can_dial_us, context.host.connected())
            ]
        return status_to_json(status(), contract, me, context.store.round) | extra

    last_text, heartbeat_at = "", -math.inf
    try:
        async with trio.open_nursery() as nursery:
            while True:
                versions.forget_disconnected()
                # The file is always written once at startup, so that readers know that there is a peer to wait for.
                if not last_text or _is_status_requested(home):
                    if last_text:
                        await versions.refresh(nursery)
                    document = snapshot(await trio.to_thread.run_sync(context.learner.privacy_spent))
                    text = json.dumps(document)
                    if text != last_text or trio.current_time() >= heartbeat_at:
                        await trio.to_thread.run_sync(_write_status_file, home, document, True)
                        last_text, heartbeat_at = text, trio.current_time() + STATUS_FILE_HEARTBEAT_INTERVAL
                await trio.sleep(STATUS_POLL_INTERVAL)
    finally:
        _write_status_file(home, snapshot(context.learner.privacy_spent()), False)


def _is_status_requested(home: Path) -> bool:
    try:
        return time.time() - (home / STATUS_REFRESH_REQUEST_FILE).stat().st_mtime < STATUS_REQUEST_TTL
    except OSError:
        return False


def _write_status_file(home: Path, document: dict[str, Any], running: bool) -> None:
    data = json.dumps(document | {"running": running, "time": time.time()}).encode()
    with contextlib.suppress(OSError, QuotaExceeded):
        write_atomically(home / STATUS_FILE, data, flush=False)


def read_status(home: Path, contract: Address) -> dict[str, Any] | None:
    """Return the status that the peer with the data directory `home` last wrote for the swarm `contract`, or None if
    there is none.

    Reading also asks the peer to keep its status file up to date. The first read can return an old status, such as that
    at the end of the last run, and a read one second later returns the current one.
    """
    with contextlib.suppress(OSError):
        if home.is_dir():
            (home / STATUS_REFRESH_REQUEST_FILE).touch()
    try:
        document = json.loads((home / STATUS_FILE).read_bytes())
        if document["contract"] != f"0x{contract.hex()}":
            return None
        ended = not document["running"]
        return {
            **document,
            "running": not ended and time.time() - document["time"] < 3 * STATUS_FILE_HEARTBEAT_INTERVAL,
            "ended": ended,
        }
    except (OSError, ValueError, KeyError, TypeError):
        return None


async def read_fresh_status(home: Path, contract: Address) -> dict[str, Any] | None:
    """Read the status file in a peer's data directory like `read_status`, but give a running peer a moment to bring it
    up to date.
    """
    document = read_status(home, contract)
    with trio.move_on_after(STATUS_RESPONSE_TIMEOUT):
        while (
            document is not None
            and not document["ended"]
            and time.time() - document["time"] > STATUS_FILE_HEARTBEAT_INTERVAL + STATUS_POLL_INTERVAL
        ):
            await trio.sleep(STATUS_POLL_INTERVAL / 10)
            document = read_status(home, contract)
    return document
