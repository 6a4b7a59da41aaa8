"""A peer's status, provided to the embedding program and kept up to date in the file that `status_file` defines."""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

import trio
from multiformats import CID

from swarmp2p.common.liveness import mark_running
from swarmp2p.core.actions import Action
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.messages import Attestation, Claim
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.round_rules import best_model, count_awaited_members
from swarmp2p.core.types import Address, Phase, StopReason, iter_bits
from swarmp2p.core.wait_reasons import WaitReason
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.peer.context import Context
from swarmp2p.peer.events import Status
from swarmp2p.peer.status.member_versions import list_versions
from swarmp2p.peer.status.pace import phases_of_members
from swarmp2p.peer.status.problems import describe_missed_rounds, describe_stall
from swarmp2p.peer.status.round_log import membership_expiry_message, replace_addresses
from swarmp2p.peer.status.round_times import RoundTimes
from swarmp2p.peer.status.status_file import (
    STATUS_FILE_HEARTBEAT_INTERVAL,
    STATUS_POLL_INTERVAL,
    is_status_requested,
    wait_for_fresh_status,
    write_status_file,
)
from swarmp2p.peer.status.wait_log import report_current_wait
from swarmp2p.peer.status.wait_report import WaitReport


def latest_global_model_cid(context: Context) -> CID:
    """Return the CID of the latest merged model, or of the initial model if there is none."""
    return cid(context.view.head, context.config.size)


def best_global_model_cid(context: Context) -> CID:
    """Return the CID of the best merged model according to the members' validation reports, or of the latest one if
    there were none.
    """
    return cid(best_model(context.view, context.config.contracts), context.config.size)


def build_status(
    ctx: Context,
    *,
    running: Iterable[Action],
    last_error: SwarmError | None,
    isolation_reasons: tuple[str, ...],
    last_round: RoundTimes | None,
    pace_setter: Mapping[str, Any] | None,
    unused_tickets: Sequence[str],
    pending_orders: Sequence[str],
) -> Status:
    """Return a snapshot of what a peer is doing and which members the round is waiting for.

    `isolation_reasons` is the latest explanation of why no other member could be reached.
    """
    view = ctx.view
    waiting = view.wait_for & ~ready_members(view, ctx.store) if view.phase is Phase.COLLECTING else 0
    members = {m.index: m.address for m in view.members}
    network = ctx.host.status()
    wait = report_current_wait(ctx, unused_tickets)
    return Status(
        round=view.round,
        phase=view.phase.name.lower(),
        head=latest_global_model_cid(ctx),
        best=best_global_model_cid(ctx),
        waits_for=tuple(f"0x{members[i].hex()}" for i in iter_bits(waiting) if i in members),
        doing=tuple(type(action).__name__ for action in running),
        connected=tuple(f"0x{a.hex()}" for a in sorted(ctx.reachable_members())),
        trying=tuple(
            f"0x{t.address.hex()} at {', '.join(t.multiaddrs)}: {t.problem or 'not connected yet'}"
            for t in network.targets
            if not t.connected
        ),
        trouble=_current_peer_error_message(ctx, last_error, wait),
        merged_rounds=view.merged_rounds,
        max_rounds=view.max_rounds,
        trained=ctx.site.learner.progress(),
        interval=ctx.interval,
        received=ctx.fetcher.arrivals.bytes_transferred,
        sent=ctx.live.bytes_sent,
        relayed=0 if ctx.tls is None else ctx.tls.relay.splicer.total_bytes_copied(),
        unreached=() if network.connected else isolation_reasons,
        awaited_members=count_awaited_members(view, ctx.config),
        relayed_members=tuple(
            f"0x{a.hex()}" for a in sorted(_members_with_known_path(ctx)) if ctx.tls and ctx.tls.path_to(a) == "relayed"
        ),
        unused_tickets=tuple(unused_tickets),
        round_seconds=None if last_round is None else last_round.to_dict(),
        wait_reason=None if wait is None else wait.text,
        pending_orders=tuple(pending_orders),
        pace_setter=pace_setter,
        sit_out_reason=ctx.store.sit_out_reason or None,
        devices=ctx.extensions.device_summary,
    )


def _members_with_known_path(ctx: Context) -> frozenset[Address]:
    """Return the online members, except those of a sparse swarm with which this peer has never needed a connection."""
    return ctx.host.connected() | {
        member for member in ctx.reachable_members() if ctx.tls and ctx.tls.dialer.path_to(member)
    }


def _current_peer_error_message(ctx: Context, last_error: SwarmError | None, wait: WaitReport | None) -> str | None:
    expiry_message = membership_expiry_message(ctx.view.member(ctx.store.me), ctx.clock())
    return (
        ctx.experiment.left_behind
        or expiry_message
        or ctx.experiment.describe_approval_limit()
        or _describe_lack_of_mergers(ctx, wait)
        or (str(last_error) if last_error else None)
    )


def _describe_lack_of_mergers(ctx: Context, wait: WaitReport | None) -> str | None:
    """Return an error message if too many of the round's members only train, or else None."""
    if wait is None or wait.reason != WaitReason.MERGERS.value:
        return None
    return f"Round {ctx.summarize().current_round} is waiting for {wait.text}. {wait.hint}"


def list_problems(ctx: Context, status: Status, wait: WaitReport | None) -> list[str]:
    """Return a message for each reason why a peer does not take part. A cause hides its consequences."""
    view = ctx.view
    now = ctx.clock()
    if ctx.experiment.left_behind:
        return [ctx.experiment.left_behind]
    if view.phase is Phase.STOPPED:
        is_abandoned = view.stop_reason is StopReason.ABANDONED
        return ["The swarm was stopped because no round had completed for too long."] if is_abandoned else []
    cause = (
        (ctx.chain.error and f"This peer cannot read the blockchain. {ctx.chain.error}")
        or membership_expiry_message(view.member(ctx.store.me), now)
        or ctx.experiment.describe_approval_limit()
        or " ".join(status.diagnosis)
    )
    if cause:
        return [replace_addresses(cause, ctx.name_of)]
    last_round = None if status.round_seconds is None else sum(status.round_seconds.values())
    problems = [
        describe_missed_rounds(view, ctx.store, status.last_error) if ctx.site.trains else "",
        describe_stall(view, ctx.store, wait, last_round, now),
    ]
    return [*filter(None, problems)]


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
    """Keep the status file up to date while it has readers, and mark the home as running, until cancelled."""
    with mark_running(context.site.home.path):
        await _write_status_on_request(context, status)


async def _write_status_on_request(context: Context, status: Callable[[], Status]) -> None:
    home, contract, me = context.site.home.path, context.contract.address, context.store.me

    def snapshot(privacy: Mapping[str, Any] | None) -> dict[str, Any]:
        current = status()
        wait = report_current_wait(context, current.unused_tickets)
        extra: dict[str, Any] = {
            "training_round": context.summarize().current_round,
            "wait": None if wait is None else wait.to_json(),
            "problems": list_problems(context, current, wait),
            "metrics": dict(context.site.learner.metrics),
            "privacy": privacy,
            "listens": context.host.multiaddrs(),
            "versions": list_versions(context.host, context.releases()),
            "lack_of_mergers": _describe_lack_of_mergers(context, wait),
            "work": {f"0x{address.hex()}": phase.name.lower() for address, phase in phases_of_members(context).items()},
        }
        if context.view.phase is Phase.MERGING:
            plan = context.plan.merge_plan()
            extra["mergers"] = [[*plan.mergers(slice_)] for slice_ in range(len(plan.lines))]
        if context.tls is not None:
            extra["relays"] = context.tls.dialer.describe_relay_states()
            unknown_paths = context.reachable_members() - _members_with_known_path(context)
            extra["unknown_paths"] = [f"0x{member.hex()}" for member in sorted(unknown_paths)]
            extra["hole_punching"] = context.tls.dialer.puncher.is_enabled
            extra["dialled_by"] = [
                f"0x{member.hex()}" for member in filter(context.tls.host.can_dial_us, context.host.connected())
            ]
        return status_to_json(current, contract, me, context.store.round) | extra

    last_text, heartbeat_at = "", -math.inf
    try:
        while True:
            is_requested = is_status_requested(home)
            # The file is always written once at startup, so that readers know that there is a peer to wait for.
            if not last_text or is_requested:
                document = snapshot(await trio.to_thread.run_sync(context.site.learner.privacy_spent))
                text = json.dumps(document)
                if text != last_text or trio.current_time() >= heartbeat_at:
                    await trio.to_thread.run_sync(write_status_file, home, document, True)
                    last_text, heartbeat_at = text, trio.current_time() + STATUS_FILE_HEARTBEAT_INTERVAL
            if not is_requested:
                heartbeat_at = -math.inf  # The next reader waits for a new file.
            await trio.sleep(STATUS_POLL_INTERVAL)
    finally:
        write_status_file(home, snapshot(context.site.learner.privacy_spent()), False)


async def read_fresh_status(home: Path, contract: Address) -> dict[str, Any] | None:
    """Call `wait_for_fresh_status` without blocking the event loop."""
    return await trio.to_thread.run_sync(wait_for_fresh_status, home, contract, abandon_on_cancel=True)
