"""The digits demo's learner for a device without PyTorch. It records the process's memory use at exit.

The variable FOLDER names the swarm's folder, and PEER the device's index.
"""

import atexit
import json
import os
import sys
from pathlib import Path

from swarmp2p.apps.demo.data import DigitImageDataset, held_out_dataset_path, training_data_path
from swarmp2p.apps.demo.learner import DigitsLearner

HIDDEN = 64
_FOLDER, _PEER = Path(os.environ["FOLDER"]), int(os.environ["PEER"])


def write_usage() -> None:
    """Write the peak RSS in kilobytes and the names of all imported modules."""
    peak = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    (_FOLDER / f"peer{_PEER}.json").write_text(json.dumps({"peak": peak, "modules": sorted(sys.modules)}))


atexit.register(write_usage)
member = DigitsLearner(
    DigitImageDataset.load(training_data_path(_FOLDER, _PEER)),
    DigitImageDataset.load(held_out_dataset_path(_FOLDER)),
    HIDDEN,
    0,
    _PEER,
)
