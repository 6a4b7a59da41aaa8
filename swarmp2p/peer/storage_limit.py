"""The limit on the size of a peer's home directory.

Only two files grow with the number of rounds: the local record and the bandwidth receipts. They share the space that the
rounds do not need. The receipts end when their share is used up, and the record drops its oldest rounds.
"""

from contextlib import suppress

from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE
from swarmp2p.peer.state.peer_state import PeerState
from swarmp2p.peer.state.site import Site

DATABASE_BYTES = 4_000_000
"""Room for the journal, and for the write-ahead logs of two databases."""
EXTRA_MODELS = 8
"""The models that a peer may hold besides the members' updates: initial, recorded, best, latest, and those in progress."""
FILE_OVERHEAD_BYTES = 16_384
RECEIPTS_SHARE = 0.25
RECORD_BYTES_PER_UPDATE = 3_500
MIN_RECORDED_ROUNDS = 30
"""The rounds for which the record always has space, so that it shows the latest one under any limit."""


def bytes_for_rounds(peer: PeerState) -> int:
    """Return the space to reserve for everything that does not grow with the rounds."""
    files = (len(peer.view.members) + EXTRA_MODELS) * (1 + peer.settings.keep_rounds)
    return DATABASE_BYTES + files * (peer.config.size + FILE_OVERHEAD_BYTES)


def bytes_always_needed(peer: PeerState) -> int:
    """Return the space that the peer may use even if its limit is lower."""
    return bytes_for_rounds(peer) + estimate_record_bytes(peer, MIN_RECORDED_ROUNDS)


def estimate_record_bytes(peer: PeerState, rounds: int) -> int:
    """Return the approximate size of so many rounds in the local record."""
    return rounds * max(1, len(peer.view.members)) * RECORD_BYTES_PER_UPDATE


def bytes_for_record(peer: PeerState, site: Site) -> int | None:
    """Return the space for the local record, including the copy that replaces it, or None if there is no limit."""
    if (spare := _count_spare_bytes(peer, site)) is None:
        return None
    receipts = max(_measure_receipts(site), int(spare * RECEIPTS_SHARE))
    return estimate_record_bytes(peer, MIN_RECORDED_ROUNDS) + max(0, spare - receipts)


def has_room_for_receipts(peer: PeerState, site: Site) -> bool:
    spare = _count_spare_bytes(peer, site)
    return spare is None or _measure_receipts(site) < spare * RECEIPTS_SHARE


def _count_spare_bytes(peer: PeerState, site: Site) -> int | None:
    limit = site.max_storage_mb
    if limit is None:
        return None
    releases = {release.digest: release.size for release in site.roster.current.releases.values()}
    return limit * 1_000_000 - bytes_always_needed(peer) - sum(releases.values())


def _measure_receipts(site: Site) -> int:
    with suppress(OSError):
        return (site.home.path / DOWNLOAD_RECEIPTS_DB_FILE).stat().st_size
    return 0
