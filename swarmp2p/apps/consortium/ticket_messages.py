"""The routes and the response that the ticket server and its clients share (see `ticket_server`)."""

import re
from dataclasses import dataclass, field

MEMBERSHIP_OFFER_ROUTE, FILE_DOWNLOAD_ROUTE = b"/ticket/step", b"/ticket/file"
FILE_DOWNLOAD_CHUNK_BYTES = 4 * 2**20
"""The largest number of bytes of a file that one response contains."""
MEMBER_NAME_PATTERN = re.compile(r"\w[\w.-]{0,39}")
"""The pattern of a valid member name, which has at most 40 characters."""


@dataclass(frozen=True, slots=True)
class MembershipOffer:
    """The inviter's response to a prospective member: the swarm's configuration, member names, files to download and
    invitations.
    """

    terms: str
    """The text of `swarm.toml`. Before the founding, it is a draft with placeholders for founders who have not
    presented a ticket.
    """
    you: str
    """The name on the partner's ticket."""
    names: dict[str, str]
    """The members' names, keyed by their addresses in `terms`."""
    days: float
    max_weight: int
    files: dict[str, tuple[int, str]]
    """The size and digest of "program" and "model", and optionally of "parties.toml" and a document such as "purpose.pdf".

    A device is offered no files.
    """
    change: str | None = None
    """The signed change, as JSON, that made the offered training script current. It is None for the original script."""
    waits_for: list[str] = field(default_factory=list)
    """The names of the founders who have not signed the terms yet."""
    invitations: list[str] = field(default_factory=list)
    """The partner's own invitation as JSON. A founder receives the invitations of all founders."""
