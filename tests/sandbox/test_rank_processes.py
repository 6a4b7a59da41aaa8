"""How the ranks of a training script start and end in the real sandbox. These scripts need no PyTorch."""

import json
import textwrap

import pytest

from swarmp2p.core.errors import LearnerFailed
from tests.sandbox.study_site import make_project, program_and_terms

IMPORTS = "import json, os, sys, threading\n"
JOIN = """
import numpy
from swarmp2p.adapters.numpy import SwarmCallback
with SwarmCallback(weights={"w": numpy.zeros(1)}, weight=1):
    pass
"""


def start(tmp_path, script, ranks, printed=None):
    (tmp_path / "dataset").mkdir()
    runner = make_project(tmp_path / "project", tmp_path / "dataset", IMPORTS + script)
    with runner.trial(*program_and_terms(runner)) as make_learner:
        make_learner(ranks=ranks, say=([] if printed is None else printed).append)


def test_only_rank_zero_has_the_sockets_and_a_script_without_a_process_group_is_refused(tmp_path):
    script = """
        from pathlib import Path
        import time
        sockets = sum(os.path.realpath(path).count("socket:") for path in Path("/proc/self/fd").iterdir())
        variables = [os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")]
        os.write(1, json.dumps([*variables, sockets]).encode() + b"\\n")
        Path("/tmp", variables[0]).touch()
        while not (Path("/tmp/0").exists() and Path("/tmp/1").exists()):
            time.sleep(0.01)
    """
    printed = []
    with pytest.raises(LearnerFailed, match="started as 2 ranks, but they do not train one model together"):
        start(tmp_path, textwrap.dedent(script) + JOIN, 2, printed)
    assert sorted(json.loads(line.removeprefix("[script] ")) for line in printed) == [
        ["0", "0", "2", 2],
        ["1", "1", "2", 0],
    ]


@pytest.mark.parametrize(
    ("rank", "ending", "message"),
    [
        pytest.param(0, "os.kill(os.getpid(), 9)", r"Rank 0 was killed \(SIGKILL\)", marks=pytest.mark.long),
        (1, "1 / 0", "Rank 1 failed. The training script raised ZeroDivisionError"),
        pytest.param(1, "sys.exit()", "Rank 1 failed. The training script was started as 2", marks=pytest.mark.long),
    ],
)
def test_failing_rank_stops_all_ranks_and_is_named_in_the_error(tmp_path, rank, ending, message):
    with pytest.raises(LearnerFailed, match=message):
        start(tmp_path, f"if os.environ['RANK'] == '{rank}':\n    {ending}\nthreading.Event().wait()", 2)


def test_a_single_rank_gets_the_variables_of_torchrun_only_if_it_needs_them(tmp_path):
    printed = []
    start(tmp_path, "print('RANK' in os.environ)\nprint(os.environ['WORLD_SIZE'])" + JOIN, 1, printed)
    assert printed[:3] == ["[script] False", "[script] True", "[script] 1"]
