"""A notice board, as an extension: signed notes that reach every member, and a question that one member answers."""

from collections.abc import Callable, Collection

from swarmp2p.core.errors import LearnerFailed, MessageRefused
from swarmp2p.peer.extension import DocumentType, Swarm, content_id

SIGNATURE_BYTES = 65
MAX_NOTES_PER_MEMBER = 20


class Notes(DocumentType):
    """The members' notes. Each is a signature followed by a text, so any member can pass it on."""

    name = "board.notes"
    max_bytes = 1024

    def __init__(self, swarm: Swarm, on_note: Callable[[str, str], object]) -> None:
        self._swarm = swarm
        self._on_note = on_note
        self._notes: dict[str, bytes] = {}
        self._authors: dict[str, bytes] = {}

    def ids(self) -> Collection[str]:
        return self._notes.keys()

    async def read(self, id_: str) -> bytes:
        return self._notes[id_]

    async def add(self, data: bytes, sender: bytes) -> None:
        signature, text = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        author = self._swarm.find_signer(self.name, text, signature)
        if author is None:
            raise MessageRefused("No member has signed the note.")
        if content_id(data) in self._notes:
            return
        if [*self._authors.values()].count(author) >= MAX_NOTES_PER_MEMBER:
            raise MessageRefused("The member has posted too many notes.")
        self._notes[content_id(data)] = data
        self._authors[content_id(data)] = author
        self._on_note(self._swarm.name_of(author), text.decode(errors="replace"))

    async def post(self, text: str) -> None:
        """Sign a note, and send it to all members, including those that start later."""
        await self.add(self._swarm.sign(self.name, text.encode()) + text.encode(), self._swarm.address)
        self._swarm.documents.wake()


class NoticeBoard:
    """The extension of a site that measures in `units`."""

    swarm: Swarm
    notes: Notes

    def __init__(self, units: str, on_note: Callable[[str, str], object]) -> None:
        self._units = units
        self._on_note = on_note

    def start(self, swarm: Swarm) -> None:
        self.swarm = swarm
        self.notes = Notes(swarm, self._on_note)
        swarm.documents.register(self.notes)
        swarm.serve("board.units", self._tell_units)
        swarm.check_steps(self._require_agreed_units)

    async def ask_for_units(self, member: bytes) -> str:
        """Return the units in which another member measures."""
        return (await self.swarm.request(member, "board.units", b"")).decode(errors="replace")

    async def _tell_units(self, request: bytes, member: bytes) -> bytes:
        return self._units.encode()

    def _require_agreed_units(self, step: str) -> None:
        agreed = self.swarm.attachment("units")
        if step == "publish" and self._units != agreed:
            raise LearnerFailed(f"This site measures in {self._units}, but the swarm in {agreed}.", "Convert the data.")
