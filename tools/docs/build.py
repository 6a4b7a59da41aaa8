"""Build the documentation site into site/, and fail on any warning. `make docs` runs this script.

It first checks that the generated pages are up to date. Zensical's strict mode covers links and anchors. This script also
covers the warnings that are logged, such as Griffe's about a docstring that describes an argument that does not exist.
"""

import logging
import sys
from pathlib import Path

import reference
import zensical
from pages import require_up_to_date


class WarningCounter(logging.StreamHandler):
    """A log handler that prints warnings and counts them."""

    def __init__(self) -> None:
        super().__init__()
        self.setLevel(logging.WARNING)
        self.count = 0

    def emit(self, record: logging.LogRecord) -> None:
        self.count += 1
        super().emit(record)


def main() -> None:
    """Build the site of the current directory."""
    warnings = WarningCounter()
    logging.getLogger().addHandler(warnings)
    logging.captureWarnings(True)
    require_up_to_date(reference.render_pages(), reference.COMMAND)
    try:
        # Cached pages would hide warnings.
        zensical.build(str(Path("zensical.toml").resolve()), {"clean": True, "strict": True})
    except RuntimeError as error:
        sys.exit(f"error: {error}")
    if warnings.count:
        sys.exit(f"error: The build logged {warnings.count} warning(s).")
    print("The site is in site/. To read it, run: python3 -m http.server --bind 127.0.0.1 --directory site")


if __name__ == "__main__":
    main()
