"""The number of fits that a project's site has taken part in before the current one."""

from pathlib import Path

from swarmp2p.common.state_files import read_saved_command_state

EARLIER_FITS_FILE = "fits.json"
"""A file in the home with their `count`, and `is_moving` until the last one's files are all in `FITS_DIR`."""
FITS_DIR = "fits"
"""The directory in a project that has a numbered subdirectory for each earlier fit."""


def count_earlier_fits(home: Path) -> int:
    """Return the number, which selects the split of the site's patients."""
    return int(read_saved_command_state(home / EARLIER_FITS_FILE).get("count", 0))


def describe_earlier_fit(home: Path) -> str:
    """Return a hint on where the results of the previous fit are, or "" during the first one."""
    count = count_earlier_fits(home)
    return f"For the earlier fit's results, run the command in {FITS_DIR}/{count}." if count else ""
