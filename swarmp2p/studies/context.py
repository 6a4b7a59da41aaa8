"""The state that the parts of a site's service share."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

import trio

from swarmp2p.common.retries import Backoff
from swarmp2p.common.terminal import escape_control_characters, format_escaped_traceback
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.validator.node import ValidatorNode
from swarmp2p.core.errors import SwarmError
from swarmp2p.studies.documents import Body, Document
from swarmp2p.studies.status import ValidatorStatus
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.file_transfer import FileTransfer
from swarmp2p.studies.transport.links import SiteLinks
from swarmp2p.studies.transport.network import SiteNetwork
from swarmp2p.studies.transport.tunnels import Tunnels

_log = logging.getLogger(__name__)

TASK_RETRY_DELAY, MAX_TASK_RETRY_DELAY = 5.0, 300.0
"""Seconds before a failed task is repeated."""


class ServiceContext:
    """A running service's documents, connections and notices.

    Attributes:
        notices: The problems that currently need the operator's attention or patience, by subject.
    """

    def __init__(self, store: DocumentStore, nursery: trio.Nursery, report: Callable[[str], None]) -> None:
        self.store, self.site, self.me, self._print = store, store.site, store.site.id, report
        self.changed = trio.Event()
        """An event that is set, and replaced, at the next change of the documents, links or tasks."""
        self.notices: dict[str, str] = {}
        self.network = SiteNetwork(store, nursery)
        self.links = SiteLinks(store, self.network, self.notify_change)
        self.validator: ValidatorNode | None = None
        self.validator_status: ValidatorStatus | None = None
        self.first_chain_error: SwarmError | None = None
        """The error with which this site's validator of the first swarm's chain last failed for good."""
        self.tunnels = Tunnels(self.network)
        self.files = FileTransfer(store, self.network)

    def report(self, message: str) -> None:
        """Print a message for the operator, unless the output is closed or its disk is full."""
        with suppress(OSError, UnicodeError):
            self._print(escape_control_characters(message))

    @contextmanager
    def contain_errors(self, subject: str, prefix: str = "") -> Iterator[None]:
        """Turn any error in the block into the notice `subject`, and clear that notice if there is no error."""
        notice = None
        try:
            with unwrapped():
                yield
        except Exception as error:
            notice = f"{prefix}{error} (retrying)"
            if subject not in self.notices and not isinstance(error, SwarmError | OSError):
                _log.error("Unexpected error in %s\n%s", subject, format_escaped_traceback())
        finally:
            self.set_notice(subject, notice)

    async def retry_until_done(self, subject: str, job: Callable[[], Awaitable[object]]) -> None:
        """Run a background task of the service, and start it again after any error."""
        backoff = Backoff(TASK_RETRY_DELAY, MAX_TASK_RETRY_DELAY)
        while True:
            with self.contain_errors(subject):
                await job()
                return
            await trio.sleep(backoff.next_delay())
            self.set_notice(subject, None)

    def notify_change(self) -> None:
        """Wake all tasks that wait for a change."""
        self.changed.set()
        self.changed = trio.Event()

    async def wait_for[ResultT](self, condition: Callable[[], ResultT | None]) -> ResultT:
        """Wait until `condition` returns a true value after some change, and return that value."""
        await trio.lowlevel.checkpoint()
        while not (result := condition()):
            await self.changed.wait()
        return result

    def publish[BodyT: Body](self, body: BodyT) -> Document[BodyT]:
        """Sign and store a document, which is then sent to the sites that may read it."""
        revision, document = self.store.revision, self.store.publish(body)
        if self.store.revision != revision:
            self.notify_change()
        return document

    def set_notice(self, subject: str, message: str | None) -> None:
        """Show a message in the status until it is replaced or cleared with None. It is printed when it changes."""
        message = message and escape_control_characters(message)
        if message != self.notices.get(subject):
            if message is None:
                del self.notices[subject]
            else:
                self.notices[subject] = message
                self.report(message)
            self.notify_change()
