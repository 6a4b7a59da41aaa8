"""The limit on the size of a peer's home directory.

Only two files grow with the number of rounds: the local record and the bandwidth receipts. They get the space that the
rounds do not need, and end when it is used up. Nothing is deleted, because a record is verified from its first entry.
"""

from contextlib import suppress

from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE
from swarmp2p.control.audit.record import record_path
from swarmp2p.peer.context import Context

DATABASE_BYTES = 4_000_000
"""Room for the journal, and for the write-ahead logs of two databases."""
EXTRA_MODELS = 8
"""The models that a peer may hold besides the members' updates: initial, recorded, best, latest, and those in progress."""
FILE_OVERHEAD_BYTES = 16_384


def bytes_for_rounds(ctx: Context) -> int:
    """Return the space to reserve for everything that does not grow with the rounds."""
    files = (len(ctx.view.members) + EXTRA_MODELS) * (1 + ctx.settings.keep_rounds)
    return DATABASE_BYTES + files * (ctx.config.size + FILE_OVERHEAD_BYTES)


def has_room_for_history(ctx: Context) -> bool:
    """Return whether the local record and the receipts may still grow."""
    if ctx.site.max_storage_mb is None:
        return True
    used = bytes_for_rounds(ctx)
    for path in (record_path(ctx.site.home.path, ctx.manifest), ctx.site.home.path / DOWNLOAD_RECEIPTS_DB_FILE):
        with suppress(OSError):
            used += path.stat().st_size
    return used < ctx.site.max_storage_mb * 1_000_000
