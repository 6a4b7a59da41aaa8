"""Approvals that are bound to the exact text of a review.

A review's code is a hash of its text, and the text contains a hash of everything that the site would sign or run. Every
version of a review is kept in `reviews/CODE/`. When a review differs from the previous one, the command stops and shows
the difference. From then on, only an answer that names the code can approve it.

Tickets and changes of the training script use this module in the same way.

Example:
    ```python
    history = ReviewHistory(folder, home, "ticket")
    history.present(review, "REVIEW.md", reviewer)  # may raise ReviewChanged
    reviewer.ask(f"Approve review {review.code}?")
    history.approve(review, "REVIEW.md")
    ```
"""

import hashlib
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.control.terms.script_source_display import render_diff
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_ARCHIVE_DIR, COMPLIANCE_REVIEW_FILE, ProjectDir

APPROVAL_CODE_HEX_DIGITS = 25
"""Hexadecimal digits of a review code, which is the first 100 bits of a SHA-256 hash."""
MAX_PRINTED_DIFF_LINES = 200
REVIEW_HISTORY_FILE, REVIEW_DIFF_FILE = "reviews.json", "changes.diff"
SMALL_GROUPS_HEADING = "Small groups at this site"
_REVIEW_HEADER_TEMPLATE = "Review code: `{}`\n\n"


class ReviewDocumentChangedError(ConfigError):
    """An error raised when the document that a site is asked to approve differs from the version that it saw before."""


def parse_approval_code(text: str) -> str | None:
    """Normalize an approval code (the short hash by which a user approves a document), or return None if `text` is not
    one.
    """
    digits = re.sub(r"[\W_]", "", text).lower()
    return (
        "-".join(re.findall(".....", digits))
        if re.fullmatch(f"[0-9a-f]{{{APPROVAL_CODE_HEX_DIGITS}}}", digits)
        else None
    )


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _digest_to_approval_code(digest: str) -> str:
    return str(parse_approval_code(digest[:APPROVAL_CODE_HEX_DIGITS]))


@dataclass(frozen=True)
class ReviewDocument:
    """A Markdown document that a site's operator reads and approves before the site joins a swarm or runs a training
    script.

    Attributes:
        body: The Markdown text below the line with the approval code (a short hash of this text).
        attachments: Files that the text names by their hashes, keyed by their paths next to the document.
        data_links: The part of `body` that lists the targets of the site's own symbolic links in `data/`.
    """

    body: str
    attachments: Mapping[str, bytes] = field(default_factory=dict)
    data_links: str = ""

    @cached_property
    def digest(self) -> str:
        """The SHA-256 hash of `body`, in hexadecimal."""
        return _sha256(self.body)

    @cached_property
    def digest_without_data(self) -> str:
        """A hash without the links in `data/` and the small groups, which stays the same when the site adds its data."""
        section = rf"(?ms)^## {SMALL_GROUPS_HEADING}$.*?(?=^## )"
        return _sha256(re.sub(section, "", self.body.replace(self.data_links, "", 1), count=1))

    @property
    def code(self) -> str:
        """The short code that a person enters to approve exactly this document: the start of its SHA-256 hash, in
        groups of five digits.
        """
        return _digest_to_approval_code(self.digest)

    @property
    def text(self) -> str:
        """The full Markdown text of the document: a line with its approval code (a short hash), followed by the body."""
        return _REVIEW_HEADER_TEMPLATE.format(self.code) + self.body


@dataclass(frozen=True, slots=True)
class ApprovalPrompter:
    """The source of a site's approval decisions, which is either a person at the terminal or command-line options.

    Attributes:
        say: Prints a message.
        ask: Asks a question, and raises SwarmError unless the answer is yes.
        unattended: Whether `ask` agrees without asking anybody, as with `--yes`.
        code: The short hash of the document that was approved in advance, as with `--yes CODE`.
        ask_about_table: Asks what the codes in the site's table mean, before the script's check would refuse them.
    """

    say: Callable[[str], None]
    ask: Callable[[str], None]
    unattended: bool = False
    code: str | None = None
    ask_about_table: Callable[[], None] | None = None


class ReviewDocumentHistory:
    """The versions of a review (a document that a site's operator must approve) that the site has seen since its last
    approval.

    Args:
        folder: The member's project directory, in which the reviews are written.
        home: The member's home directory, in which their hashes are recorded.
        subject: The kind of decision, such as "membership" for joining a swarm. Reviews of one subject are compared
            with each other.
    """

    def __init__(self, folder: ProjectDir, home: Path, subject: str) -> None:
        self._folder, self._file, self._subject = folder, home / REVIEW_HISTORY_FILE, subject
        record = read_saved_command_state(self._file).get(subject, {})
        self._approved: str | None = record.get("approved")
        self._seen: dict[str, str] = record.get("seen", {})
        """Maps each `ReviewDocument.digest` to its `digest_without_data`, with the most recent review last."""
        self._earlier = dict(self._seen)
        """The reviews that earlier commands wrote. Only these can have been read."""

    @property
    def approved_code(self) -> str | None:
        """The approval code (short hash) of the document that the user approved most recently, or None if there is none."""
        return self._approved and _digest_to_approval_code(self._approved)

    def approved_text(self) -> str | None:
        """Return the text of the document that the user approved most recently, or None if there is none or its file
        was deleted.
        """
        return self._approved and self._read(self._approved)

    def adopt_unrecorded(self, name: str, is_current: Callable[[str], bool]) -> None:
        """Add an existing review (a document for the user to approve) to an empty history, such as one that an older
        release wrote.

        The next review then counts as a change of that one.

        Args:
            name: The file in the project directory. It need not exist.
            is_current: A function that returns whether a text describes exactly what is offered now, in which case
                nothing is added.
        """
        if self._seen or not (self._folder / name).exists():
            return
        text = (self._folder / name).read_text(encoding="utf-8", errors="replace")
        if not is_current(text):
            digest = self._archive_text(text)
            self._seen[digest] = self._earlier[digest] = digest

    def present(self, review: ReviewDocument, name: str, reviewer: ApprovalPrompter) -> Path:
        """Write the document `review` to disk for the user to read, and check that it has not changed unnoticed since
        the user last saw it.

        Args:
            review: The document that describes what the site is now asked to approve.
            name: The file in the project directory that shows the document. It keeps an earlier one until another is
                approved.
            reviewer: Receives the difference from the previous document.

        Returns:
            The file to read.

        Raises:
            ReviewDocumentChangedError: The document differs from the previous one, and the reviewer has not given its
                approval code.
            ConfigError: The reviewer gave the approval code of another document.
        """
        previous = [digest for digest in self._earlier if digest != review.digest]
        has_changed = any(self._earlier[digest] != review.digest_without_data for digest in previous)
        path = self._archive(review)
        self._seen.pop(review.digest, None)
        self._seen[review.digest] = review.digest_without_data
        self._save()
        if not has_changed and (len({*self._seen.values()}) == 1 or not (self._folder / name).exists()):
            path = self._write_to_project(review, name)
        if reviewer.code == review.code and all(_digest_to_approval_code(digest) != review.code for digest in previous):
            return path
        if previous:
            reviewer.say(self._describe_difference(previous[-1], review))
        if reviewer.code is not None and reviewer.code not in map(_digest_to_approval_code, previous):
            raise ConfigError(
                f"The review code {reviewer.code} does not match the review document {os.path.relpath(path)}. "
                f"Nothing was signed.",
                "Pass --yes with the code from the first line of the review that you read.",
            )
        is_asked_again = review.digest in self._earlier and not reviewer.unattended
        if reviewer.code is not None or (has_changed and not is_asked_again):
            raise ReviewDocumentChangedError(
                f"The review document has changed since it was last shown, because the swarm settings, the "
                f"training script, this site's settings or the swarmp2p version changed. Nothing was signed. "
                f"The previous review is kept in {os.path.relpath(self._path(previous[-1]))}.",
                f"Read {os.path.relpath(path)} and the files next to it. To approve the new review, run this command again "
                f"with `--yes {review.code}`, or without --yes to be prompted.",
            )
        return path

    def approve(self, review: ReviewDocument, name: str, *, final: bool = False) -> None:
        """Record that the user has approved the document `review`, and write it to the file `name` in the project
        directory.

        Args:
            review: The approved document.
            name: As for `present`.
            final: Whether the next document is about a new decision. Otherwise it counts as a change of this one.
        """
        self._archive(review)
        self._write_to_project(review, name)
        self._approved, self._seen = review.digest, {} if final else {review.digest: review.digest_without_data}
        self._save()

    def _path(self, digest: str) -> Path:
        return self._folder / COMPLIANCE_REVIEW_ARCHIVE_DIR / _digest_to_approval_code(digest) / COMPLIANCE_REVIEW_FILE

    def _read(self, digest: str) -> str | None:
        path = self._path(digest)
        return path.read_text(encoding="utf-8", errors="replace") if path.exists() else None

    def _save(self) -> None:
        record = {"approved": self._approved, "seen": self._seen}
        update_command_state(self._file, lambda reviews: reviews | {self._subject: record})

    def _archive(self, review: ReviewDocument) -> Path:
        """Save a copy of the document `review` unless one exists. Its attachments are written first, so that an
        interrupted call is repeated.
        """
        path = self._path(review.digest)
        if not path.exists():
            for name, content in {**review.attachments, COMPLIANCE_REVIEW_FILE: review.text.encode()}.items():
                (path.parent / name).parent.mkdir(parents=True, exist_ok=True)
                write_file_readable_by_others(path.parent / name, content)
        return path

    def _archive_text(self, text: str) -> str:
        """Archive the text of a document shown for approval, unless there is a copy already, and return the hash under
        which it is kept.
        """
        header, separator, body = text.partition("\n\n")
        is_unedited = header + separator == _REVIEW_HEADER_TEMPLATE.format(_digest_to_approval_code(_sha256(body)))
        digest = _sha256(body if is_unedited else text)
        if not self._path(digest).exists():
            self._path(digest).parent.mkdir(parents=True, exist_ok=True)
            write_file_readable_by_others(self._path(digest), text)
        return digest

    def _write_to_project(self, review: ReviewDocument, name: str) -> Path:
        """Write the document `review` to the project directory. An existing copy of it stays, because somebody may have
        filled it in.
        """
        path = self._folder / name
        if path.exists():
            text = path.read_text(encoding="utf-8", errors="replace")
            if text.startswith(_REVIEW_HEADER_TEMPLATE.format(review.code)):
                return path
            self._archive_text(text)
        write_file_readable_by_others(path, review.text)
        return path

    def _describe_difference(self, previous: str, review: ReviewDocument) -> str:
        old, file = self._read(previous), self._path(review.digest).with_name(REVIEW_DIFF_FILE)
        if old is None:
            return (
                f"The review document has changed, but no diff can be shown because the previous version "
                f"({_digest_to_approval_code(previous)}) was deleted."
            )
        lines = render_diff(old, review.text, f"review {_digest_to_approval_code(previous)}", f"review {review.code}")
        write_file_readable_by_others(file, "\n".join([*lines, ""]))
        if (hidden := len(lines) - MAX_PRINTED_DIFF_LINES) > 0:
            lines[MAX_PRINTED_DIFF_LINES:] = [f"… and {hidden:,} more lines."]
        return "\n".join(
            ["The review document has changed:", *lines, f"The full diff is in {os.path.relpath(file)}.\n"]
        )
