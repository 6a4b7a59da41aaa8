"""The state that lives as long as a training, which may continue in several contracts."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from swarmp2p.control.terms.roster_facts import Origin, Release
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS, Config
from swarmp2p.core.handover import EarlierTraining
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.core.types import Address, Digest, Phase
from swarmp2p.peer.files.good_model import LastGoodModel
from swarmp2p.peer.files.roster_file import RosterFile


def number_recent_round(summary: TrainingSummary, contract_round: int) -> int:
    """Return the training's round for a peer's log message, also if the peer works ahead or its tally lags behind."""
    view = summary.view
    if not contract_round:
        return summary.round_of_model(0) or summary.rounds - view.merged_rounds
    if contract_round > view.round:
        return summary.rounds + 1 + (view.phase is Phase.MERGING)
    return summary.round_in_progress(contract_round) or summary.rounds + (contract_round > view.head_round)


class Experiment:
    """The place of one contract in its training, and how far this site has agreed to train."""

    def __init__(self, roster: RosterFile, contract: Address, config: Config) -> None:
        self._roster = roster
        self._contract = contract
        self._config = config
        self._earlier = roster.current.earlier_training(contract, config.genesis)
        self.tally: MergeTally | None = None
        """The latest count of this contract's merges. It is replaced and never changed, because other threads read it."""
        self.approved_rounds: int | None = None
        """The number of merged rounds that this site has approved, or None if it leaves that to the others."""
        self.refused_rounds: int | None = None
        """The latest higher limit that it has not approved."""
        self.left_behind = ""
        """The cause and the remedy if the founder runs another experiment, which this member has not followed."""
        self.follows_orders = False
        """Whether the founder can order a rollback or a release."""
        self.look_up_release: Callable[[str], Awaitable[bool]] | None = None
        """Adds the founder's release with a name to the roster. It returns False if one may still arrive later."""
        self.has_current_roster: Callable[[], bool] = lambda: False
        """Returns whether this start's wait for another member's copy of the roster is over."""
        self.good_model: LastGoodModel | None = None
        """The model that this member has kept, while the swarm's best one has collapsed on its data."""

    @property
    def origin(self) -> Origin:
        return self._roster.current.origin_of(self._contract)

    @property
    def earlier(self) -> EarlierTraining:
        """The state that this contract has inherited. The founder signs it before it invites anybody."""
        return self._earlier

    def list_releases(self) -> list[Release]:
        """Return the releases for this member, newest first. One that is left behind may lack the code for later ones."""
        roster = self._roster.current
        if not roster.releases:
            return []
        last_move = max(roster.moves.values(), key=lambda move: move.id, default=None)
        is_current = last_move is None or last_move.contract == self._contract
        later = set() if is_current else roster.successors(self._contract, only_ordered=False)
        return [release for release in roster.releases.values() if release.contract not in later]

    def record_tally(self, tally: MergeTally | None) -> None:
        """Store a new count of this contract's merges, and with it what it says of the best model."""
        self.tally = tally
        self._earlier = self._earlier.after_votes(tally, self._config)

    def summarize(self, view: View) -> TrainingSummary:
        earlier = replace(self._earlier, revoked=self._roster.current.revoked)
        return TrainingSummary(view, self._config, earlier, self.tally)

    @property
    def paused_until(self) -> int:
        """The Unix time until which the founder has paused this contract for a handover."""
        return self._roster.current.pauses.get(self._contract, 0)

    @property
    def models_before_genesis(self) -> list[Digest]:
        """The models before the initial one, newest first. No merge may depend on them."""
        return [*map(bytes.fromhex, self.origin.ancestors.split())]

    def total_merges(self, merges: int) -> int:
        """Convert a count or a limit of this contract's merges to one of the whole experiment."""
        return min(self.origin.earlier_merges + merges, UNLIMITED_ROUNDS)

    def approves_rounds(self, rounds: int) -> bool:
        return self.approved_rounds is None or rounds <= self.approved_rounds

    def describe_approval_limit(self) -> str | None:
        """Say why this site takes no part in further rounds, or return None if it does."""
        if self.refused_rounds is None or self.approves_rounds(self.refused_rounds):
            return None
        return (
            f"This site has approved {self.total_merges(self.approved_rounds or 0)} rounds, so it does not train for the "
            f"{self.total_merges(self.refused_rounds)} that are now asked for. "
            "To take part, pass join() an `approve` function that accepts the new terms."
        )
