"""The limit on the size of a peer's home directory.

Only two files grow with the number of rounds: the local record and the bandwidth receipts. They share the space that the
rounds do not need. The receipts end when their share is used up, and the record drops its oldest rounds.
"""

from contextlib import suppress

from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE
from swarmp2p.peer.context import Context

DATABASE_BYTES = 4_000_000
"""Room for the journal, and for the write-ahead logs of two databases."""
EXTRA_MODELS = 8
"""The models that a peer may hold besides the members' updates: initial, recorded, best, latest, and those in progress."""
FILE_OVERHEAD_BYTES = 16_384
RECEIPTS_SHARE = 0.25
RECORD_BYTES_PER_UPDATE = 3_500
MIN_RECORDED_ROUNDS = 30
"""The rounds for which the record always has space, so that it shows the latest one under any limit."""


def bytes_for_rounds(ctx: Context) -> int:
    """Return the space to reserve for everything that does not grow with the rounds."""
    files = (len(ctx.view.members) + EXTRA_MODELS) * (1 + ctx.settings.keep_rounds)
    return DATABASE_BYTES + files * (ctx.config.size + FILE_OVERHEAD_BYTES)


def bytes_always_needed(ctx: Context) -> int:
    """Return the space that the peer may use even if its limit is lower."""
    return bytes_for_rounds(ctx) + estimate_record_bytes(ctx, MIN_RECORDED_ROUNDS)


def estimate_record_bytes(ctx: Context, rounds: int) -> int:
    """Return the approximate size of so many rounds in the local record."""
    return rounds * max(1, len(ctx.view.members)) * RECORD_BYTES_PER_UPDATE


def bytes_for_record(ctx: Context) -> int | None:
    """Return the space for the local record, including the copy that replaces it, or None if there is no limit."""
    if (spare := _count_spare_bytes(ctx)) is None:
        return None
    receipts = max(_measure_receipts(ctx), int(spare * RECEIPTS_SHARE))
    return estimate_record_bytes(ctx, MIN_RECORDED_ROUNDS) + max(0, spare - receipts)


def has_room_for_receipts(ctx: Context) -> bool:
    spare = _count_spare_bytes(ctx)
    return spare is None or _measure_receipts(ctx) < spare * RECEIPTS_SHARE


def _count_spare_bytes(ctx: Context) -> int | None:
    limit = ctx.site.max_storage_mb
    return None if limit is None else limit * 1_000_000 - bytes_always_needed(ctx)


def _measure_receipts(ctx: Context) -> int:
    with suppress(OSError):
        return (ctx.site.home.path / DOWNLOAD_RECEIPTS_DB_FILE).stat().st_size
    return 0
