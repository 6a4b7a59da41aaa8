"""The directory into which a command writes a report."""

from pathlib import Path

from swarmp2p.common.default_outputs import is_foreign_text
from swarmp2p.core.errors import ConfigError

_FOOTER_MARK = "by swarmp2p"
"""The words that the page of each kind of report has had in every release."""


def require_report_directory(directory: Path, hint: str) -> None:
    """Raise `ConfigError` with `hint` unless `directory` is new, is empty, or holds an earlier report."""
    from swarmp2p.reporting.html_report import REPORT_PAGE_FILE

    page = directory / REPORT_PAGE_FILE
    if directory.is_dir() and any(directory.iterdir()) and (not page.exists() or is_foreign_text(page, _FOOTER_MARK)):
        raise ConfigError(
            f"The output directory {directory} is not empty and does not contain an earlier report.", hint
        )
