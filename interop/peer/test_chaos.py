"""Four swarms with randomly injected host faults. `make accept-chaos` runs a hundred."""

import subprocess
import sys
from pathlib import Path


def test_swarms_agree_on_one_model_despite_host_faults(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "interop.acceptance.chaos", "4", "--folder", str(tmp_path)]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0
    assert "4 passed, 0 failed" in done.stdout
