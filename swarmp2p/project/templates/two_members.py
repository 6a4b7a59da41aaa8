"""Run a short `swarmp2p simulate` with two members on this machine. This file is not shared with partners."""

import subprocess
import sys

sys.exit(subprocess.call([sys.executable, "-P", "-m", "swarmp2p", "simulate", "--members", "2", "--rounds", "5"]))
