"""One device's check-ins, and the rules that hold in every scenario."""

import hashlib
from http import HTTPStatus

import trio

from interop.device_suite.gateways import LinkDown
from interop.device_suite.task import DIFFERENCE_BYTES, is_difference_of
from interop.peer_suite.peer_process import PeerProcess
from interop.peer_suite.sections import Section, Violation
from interop.peer_suite.task import Share

ROWS = 25
SECTION_BY_ROUTE = {
    "pass": Section.DEVICE_PASS,
    "model": Section.DEVICE_DOWNLOADS,
    "start": Section.DEVICE_DOWNLOADS,
    "upload": Section.DEVICE_UPLOADS,
}


class Scenario:
    """A device with a new home and a new ticket.

    Attributes:
        exchanges: The requests of the latest check-in.
        before_answer: A function that sees each exchange before the member does, and may raise `LinkDown`.
        change_answer: A function that may return a message to send instead of an exchange's answer.
    """

    def __init__(self, command, timeout, folder, fleet, name, ticket):
        self.folder, self.fleet, self.name, self.ticket = folder, fleet, name, ticket
        self.exchanges = []
        self.restore_links()
        self._timeout = timeout
        self._process = PeerProcess(command, folder, Share(0, ROWS))
        self._targets = []
        self._files = {}
        """The bytes of each download and upload so far, by ID."""

    def restore_links(self):
        self.before_answer = self.change_answer = lambda exchange: None

    def cut_links(self, from_when, member=None):
        """Let one member or all of them answer nothing more, from the first request for which `from_when` is true."""
        is_down = False

        def before_answer(exchange):
            nonlocal is_down
            is_down = is_down or from_when(exchange)
            if is_down and member in (None, exchange.member):
                raise LinkDown

        self.before_answer = before_answer

    def requests(self, route):
        return [exchange for exchange in self.exchanges if exchange.route == route]

    def require(self, condition, failure, section):
        if not condition:
            violation = Violation(f"The device {failure}.", section)
            violation.add_note(self._process.describe_output())
            raise violation

    async def run(self, section, *, rows=ROWS, which=""):
        """Run one check-in with a new target, and return its exit code. If it hangs, it has violated `section`."""
        self.exchanges = []
        self._targets.append(5 * len(self._targets) + 3)
        self._process.share = Share(self._targets[-1], rows)
        code = None
        try:
            await self._process.start(self.ticket, INTEROP_WHICH=which)
            with trio.move_on_after(self._timeout):
                code = await self._process.wait()
        finally:
            await self._process.kill()
        self._check_exchanges()
        self.require(code is not None, f"had {self._timeout:g} s, and did not exit", section)
        return code

    async def expect_download(self, section, route="start", **options):
        """Run a check-in that must succeed, and must leave the route's model in the home."""
        code = await self.run(section, **options)
        self.require(code == 0, f"exited with the code {code}, although a member would have served it", section)
        served = [exchange.answer.head["id"] for exchange in self.requests(route) if exchange.status == HTTPStatus.OK]
        self.require(served, f"did not ask for /device/{route}", section)
        path = self._process.home / "model.safetensors"
        saved = path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest()
        self.require(saved == served[-1], "did not save the model as model.safetensors", Section.DEVICE_TASK)

    async def expect_upload(self, section, *, rows=ROWS):
        """Run a check-in that must upload the result of its training, and return that upload's last exchange."""
        await self.expect_download(section, rows=rows)
        for upload in self.complete_uploads():
            is_correct = any(self._is_trained_toward(upload, target) for target in reversed(self._targets))
            self.require(is_correct, "uploaded another difference than that of its training", Section.DEVICE_DIFFERENCE)
        uploads = [each for each in self.complete_uploads() if self._is_trained_toward(each, self._targets[-1])]
        self.require(uploads, "did not upload the result of its training", section)
        stated = uploads[-1].request.head["rows"]
        self.require(stated == rows, f"stated {stated} rows instead of {rows}", Section.DEVICE_UPLOADS)
        return uploads[-1]

    async def expect_failure(self, section, cause):
        code = await self.run(section)
        self.require(code != 0, f"exited with the code 0, although {cause}", section)

    def complete_uploads(self):
        return [each for each in self.requests("upload") if each.answer.head.get("at") == DIFFERENCE_BYTES]

    def _check_exchanges(self):
        for exchange in self.exchanges:
            if exchange.status == HTTPStatus.BAD_REQUEST:
                section = SECTION_BY_ROUTE.get(exchange.route) if exchange.request.head.get("version") == 1 else None
                failure = (
                    f"got a refusal at /device/{exchange.route:.30}: {exchange.answer.head['problem'].rstrip('.')}"
                )
                self.require(False, failure, section or Section.DEVICE_MESSAGES)
            if exchange.status == HTTPStatus.OK and exchange.route != "pass":
                self._store_piece(exchange.request if exchange.route == "upload" else exchange.answer)

    def _store_piece(self, message):
        file, at = self._files.setdefault(message.head["id"], bytearray()), message.head["at"]
        if at <= len(file):
            file[at : at + len(message.payload)] = message.payload

    def _is_trained_toward(self, upload, target):
        difference, start = (self._files.get(upload.request.head[name], b"") for name in ("id", "start"))
        is_whole = (
            len(difference) == DIFFERENCE_BYTES and hashlib.sha256(start).hexdigest() == upload.request.head["start"]
        )
        return is_whole and is_difference_of(difference, bytes(start), target)
