"""The summary of a training for commands that read a home's files from outside its peer."""

from pathlib import Path

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.peer.files.roster_file import read_earlier_training


def read_training_summary(home: Path, terms: Manifest, view: View, tally: MergeTally | None = None) -> TrainingSummary:
    """Combine a contract's state with what the home knows of earlier contracts. Counting the rounds needs no `tally`."""
    return TrainingSummary(view, terms.config(), read_earlier_training(home, terms), tally)
