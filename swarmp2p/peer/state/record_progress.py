"""How far a peer's local record has come, which decides the models that the peer must keep and may use."""

from swarmp2p.core.chain_view import View
from swarmp2p.core.types import Digest


class RecordProgress:
    """The state that the history recorder shares with the rounds."""

    def __init__(self) -> None:
        self.heads: frozenset[Digest] = frozenset()
        """The latest recorded model and the one about to be recorded. They stay in case the chain is lost."""
        self.view: View | None = None
        """The contract state up to which this run has written the record."""
        self._rounds: int | None = None
        self._is_required = False

    def require(self) -> None:
        """Let the peer use a merged model only once it is in the record, from which a study's run continues."""
        self._is_required = True

    def holds_back(self, view: View) -> bool:
        return self._is_required and self._rounds is not None and self._rounds < view.merged_rounds

    def keep_heads(self, *heads: Digest) -> None:
        self.heads = frozenset(heads)

    def on_recorded(self, merged_rounds: int) -> None:
        self._rounds = merged_rounds
