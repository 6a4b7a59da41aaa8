"""Misbehaving training scripts are stopped with an error that names the cause.

They run in real bubblewrap, against files and a server that the test has created.
"""

import json
import socket
import subprocess
import sys
import time
import uuid
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from hashlib import sha256
from pathlib import Path

import pytest

from interop.adapters.confined_support import PROGRAM, training_by, tried
from interop.adapters.confined_support import folder as folder
from interop.support.cli_runner import Site, edit, tickets_of
from swarmp2p import ClassificationResults, ConfigError, LearnerFailed, SampleScores
from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    load_project_swarm_settings,
)
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from tests.long_runs import long_cases


def find_processes(mark: str) -> list[str]:
    """Return the IDs of the processes whose command line contains `mark`."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            found += [path.parent.name] * (mark.encode() in path.read_bytes())
    return found


def test_script_can_read_linked_data_and_write_results(folder: ProjectDir, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").write_text("patients")
    (tmp_path / "mounted").symlink_to(tmp_path)
    (folder / "data/linked").symlink_to(tmp_path / "mounted/elsewhere")
    lines = 'Path("results/seen").write_text(Path("data/linked").read_text())'
    assert tried(folder, lines) == "trained on one batch (10 local samples); accuracy is 1"


@pytest.mark.enforces("cannot reach the network or this site's key")
def test_sandbox_blocks_network_access(folder: ProjectDir) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        dial = f"socket.create_connection({server.getsockname()}).close()"
        with pytest.raises(LearnerFailed, match="tried to access the network"):
            tried(folder, dial)
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
        tried(folder, dial, confined=False)
        server.accept()[0].close()


@pytest.mark.enforces("cannot reach the network or this site's key")
def test_sandbox_hides_the_key_and_secret_environment_variables(
    folder: ProjectDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(LearnerFailed, match=r"tried to read .*me/key, which does not exist in the sandbox"):
        tried(folder, f"Path({str(folder / 'me/key')!r}).read_text()")
    # Secrets must not leak through a symlink to the whole project folder or through the node's environment either.
    (folder / "data/all").symlink_to(folder.path)
    for name in ("SWARMP2P_PASSWORD", "LANGCHAIN_API_KEY", "NVIDIA_API_KEY", "CUDA_TOKEN"):
        monkeypatch.setenv(name, "sesame")
    tried(
        folder,
        """
        assert Path("data/all/draft.toml").exists() and not Path("data/all/me/key").exists()
        assert b"sesame" not in Path("/proc/self/environ").read_bytes()
        try:
            assert b"sesame" not in Path("/proc/1/environ").read_bytes()
        except PermissionError:  # Landlock hides even the sandbox's init process.
            pass
        assert len([*Path("/proc").glob("[0-9]*")]) == 2
        """,
    )


@pytest.mark.parametrize(
    "place", ["program/train.py", "data/new", "model.pt", *long_cases(["program/new.py", "/usr/new"])]
)
def test_write_to_a_read_only_location_fails_with_a_hint(folder: ProjectDir, place: str) -> None:
    with pytest.raises(
        LearnerFailed,
        match=rf"tried to write {place}, but that location is read-only\.\n\[script\] .*write output files to results/",
    ):
        tried(folder, f"Path({place!r}).write_text('mine')")
    assert not (folder / place).exists() or (folder / place).read_text() != "mine"


@pytest.mark.parametrize(
    ("made", "says"),
    [
        ("os.symlink(KEY, path)", "returned a symbolic link instead of its model"),
        ("os.mkfifo(path)", "returned a pipe instead of its model"),
        ("os.mkdir(path)", "returned a special or hard-linked file instead of its model"),
        ("open(path, 'w').truncate(2**42)", "model is 4,398,046,511,104 bytes"),
    ],
)
def test_special_or_oversized_model_file_is_rejected(folder: ProjectDir, made: str, says: str) -> None:
    (folder / "data/own.toml").write_text('sandbox_limits.file_size = "8 TiB"')
    lines = f"script_api.write_weights_with_framework_metadata = lambda weights, path, **_: {made}"
    with pytest.raises(LearnerFailed, match=says):
        tried(folder, lines.replace("KEY", repr(str(folder / "me/key"))))


@pytest.mark.parametrize("said", [b"[]", b'{"batches": 1000, "finished": false}', b"{" * 10])
def test_invalid_response_from_the_script_is_rejected(folder: ProjectDir, said: bytes) -> None:
    with pytest.raises(LearnerFailed, match="sent an invalid response"):
        tried(folder, f"script_api.get_script_context().connection.incoming._sock.sendall({said!r} + b'\\n')")


@pytest.mark.parametrize("confined", [True, False])
def test_hanging_script_times_out_and_its_workers_are_killed(folder: ProjectDir, confined: bool) -> None:
    mark = uuid.uuid4().hex
    lines = f"""
        subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1e6)", "{mark}"], start_new_session={confined})
        Path("results/hangs").touch()
        time.sleep(1e6)
    """
    running = TrainingScriptRunner(folder, folder / "me", confined)
    with running.trial(training_by(folder, lines), load_project_swarm_settings(folder)) as make:
        learner = make()
        learner._timeout = 3.0  # Set only now, because start-up can be slow on a busy machine.
        with pytest.raises(LearnerFailed, match="did not respond within 3 s when asked to train"):
            learner.train(1)
    assert (folder / "results/hangs").exists()
    while find_processes(mark):  # Killed processes take a moment to disappear.
        time.sleep(0.05)


def test_leftover_worker_processes_are_terminated(folder: ProjectDir) -> None:
    mark = uuid.uuid4().hex
    training_by(folder, f"subprocess.Popen(['sh', '-c', 'sleep 1e6; : {mark}'], start_new_session=True)")
    edit(folder / "draft.toml", "max_rounds = 20", "max_rounds = 1")
    with ExitStack() as stack:
        assert "Terminating 2 processes that the training script left running." in Site(stack, folder.path)(
            "run", "--local-only"
        )
    while find_processes(mark):
        time.sleep(0.05)


@pytest.mark.real_start
@pytest.mark.parametrize("flags", [[], ["--no-sandbox"]])
def test_script_workers_exit_when_the_node_is_killed(folder: ProjectDir, flags: list[str]) -> None:
    mark = uuid.uuid4().hex
    training_by(folder, f"subprocess.Popen(['sh', '-c', 'sleep 1e6; : {mark}']); print('trains'); time.sleep(1e6)")
    with ExitStack() as stack:
        command = Site(stack, folder.path).start("run", "--local-only", *flags)
        command.until("trains")
        assert find_processes(mark)
        command.kill()
    while find_processes(mark):
        time.sleep(0.05)


@pytest.fixture
def crashing(folder: ProjectDir) -> Iterator[TrainingScriptProxyLearner]:
    """A learner whose `train` crashes once for each character in results/crashes."""
    lines = """
        left = Path("results/crashes")
        if left.exists() and left.read_text():
            left.write_text(left.read_text()[1:])
            raise RuntimeError("out of luck")
    """
    terms, program = load_project_swarm_settings(folder), training_by(folder, lines)
    start = TrainingScriptRunner(folder, folder / "me").starter(program, folder / "program", terms)
    with closing(TrainingScriptProxyLearner(start, folder / "me/scratch", terms)) as learner:
        yield learner


def test_crashed_script_is_restarted_until_it_fails_three_times_in_a_row(
    crashing: TrainingScriptProxyLearner, folder: ProjectDir
) -> None:
    crashing.train(5)
    crashing.set_weights(crashing.get_weights())
    crashing.train(2)
    (folder / "results/crashes").write_text("xx")
    crashing.train(1)
    assert crashing.evaluate() == {"accuracy": 8.0}
    (folder / "results/crashes").write_text("xxx")
    with pytest.raises(
        LearnerFailed, match=r"This happened 3 times in a row\.\n\[script\] .* RuntimeError: out of luck\."
    ):
        crashing.train(1)


def test_symlinks_and_deep_directories_in_script_output_are_harmless(folder: ProjectDir, tmp_path: Path) -> None:
    (tmp_path / "private").mkdir()
    lines = f"""
        Path("results/mine").touch()
        if not os.path.exists("results/simulated"):
            os.mkdir("results/simulated"); os.symlink({str(tmp_path / "private")!r}, "results/simulated/0")
            here = os.getcwd(); os.chdir(script_api.get_script_context().connection.output_dir)
            for _ in range(1200): os.mkdir("a"); os.chdir("a")
            os.chdir(here)
    """
    training_by(folder, lines)
    edit(folder / "draft.toml", "max_rounds = 20", "max_rounds = 1")
    with ExitStack() as stack:
        site = Site(stack, folder.path)
        site("run", "--local-only")
        site("simulate", "--members", "1")
    assert (folder / "simulated/0/mine").exists()
    assert not any((folder / "me/scratch").iterdir())
    assert not any((tmp_path / "private").iterdir())


def test_commands_report_missing_bubblewrap(folder: ProjectDir) -> None:
    with ExitStack() as stack:
        site = Site(stack, folder.path)
        site.variables["PATH"] = str(folder.path)
        assert "apt-get install bubblewrap. Alternatively, pass --no-sandbox" in site("run", "--local-only", code=1)
        assert "FAIL sandbox  bubblewrap is not installed" in site("check", code=1)
        assert "sandbox  disabled: the training script can read" in site("check", "--no-sandbox")
        assert "sandbox  disabled: the training script can read" in site("check", "--no-sandbox")
        assert "runs without a sandbox, because bubblewrap" in site("simulate", "--members", "1", "--rounds", "1")


def test_requirements_are_hash_checked_and_installed_only_for_the_script(
    folder: ProjectDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = tmp_path / ("long" * 60) / ("path" * 60)  # pip prints this path after the cause, and must not hide it.
    index.mkdir(parents=True)
    wheel, info = index / "own_thing-1.0-py3-none-any.whl", "own_thing-1.0.dist-info"
    with zipfile.ZipFile(wheel, "w") as packed:
        packed.writestr("own_thing.py", "NUMBER = 7")
        packed.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: own-thing\nVersion: 1.0\n")
        packed.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        packed.writestr(f"{info}/RECORD", "")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(index))
    lines, named = "import own_thing; self.count = self.count + own_thing.NUMBER", folder / "program/requirements.txt"
    with pytest.raises(LearnerFailed, match="imports a package that is not installed: No module named 'own_thing'"):
        tried(folder, lines)
    named.write_text(f"own-thing==1.0 --hash=sha256:{'0' * 64}")
    with pytest.raises(
        ConfigError, match=r"Could not install the packages listed in program/requirements\.txt.*HASHES"
    ):
        tried(folder, lines)
    named.write_text(f"own-thing==1.0 \\\n    --hash=sha256:{sha256(wheel.read_bytes()).hexdigest()}\n    # via me")
    assert tried(folder, lines).endswith("accuracy is 8")
    assert subprocess.run([sys.executable, "-c", "import own_thing"], capture_output=True, check=False).returncode


PRIVATE = """
import os
from pathlib import Path
import torch
from swarmp2p import PrivacyBudget, SwarmCallback

x = torch.randn(200, 4)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long()), batch_size=20)
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
crashes = Path("data/crashes").exists() and Path("results/starts")
if crashes:
    crashes.open("a").write("x")
# Another name at each start would be another budget.
budget = PrivacyBudget(f"new-{os.urandom(4).hex()}", noise_multiplier=2.0)
with SwarmCallback(model=model, weight=200, privacy=budget) as callback:
    loader, batches = callback.make_private(optimizer, loader), 0
    while not callback.stopped:
        for inputs, labels in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            callback.on_batch_end()
            batches += 1
            assert not (crashes and batches == 7 and len(crashes.read_text()) < 3)
"""


@pytest.mark.long
def test_restarted_script_keeps_spending_the_same_privacy_budget(folder: ProjectDir, tmp_path: Path) -> None:
    from swarmp2p.ml.privacy.epsilon import compute_epsilon

    (folder / "program/train.py").write_text(PRIVATE)
    edit(
        folder / "draft.toml",
        "sync_interval = 20, max_rounds = 20 }",
        "sync_interval = 5, max_rounds = 12 }\nprivacy.epsilon = 1",
    )
    with ExitStack() as stack:
        founder, partner = Site(stack, folder.path), Site(stack, tmp_path / "partner")
        opened = founder.start("open", "sued", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
        partner("accept", *tickets_of(opened, "sued"), "--yes")
        ledgers = partner.folder / ".data/swarmp2p/ledgers"
        assert not ledgers.exists(), "a trial spends nothing"
        (partner.cd("heart") / "data/own.toml").write_text('privacy_ledger = "ward-3"')
        (partner.folder / "data/crashes").touch()
        said = partner("run")
    assert said.count("Restarting the script") == 2
    assert "stops training on that data" in said
    assert [path.name for path in ledgers.glob("*.jsonl")] == ["ward-3.jsonl"]
    steps = sum(json.loads(line)["steps"] for line in (ledgers / "ward-3.jsonl").read_text().splitlines())
    spent, with_one_more = (compute_epsilon(frozenset({((2.0, 0.1), each)}), 1 / 2000) for each in (steps, steps + 1))
    assert steps > 20, "more than two starts have trained"
    assert spent <= 1 < with_one_more


RESULTS_WITH_DETAILS = [
    'ClassificationResults([1, 0, 1], [0.9, 0.3, 0.1], threshold=0.2, groups={"sex": ["f", None, "f"], "ward": [1, 2, 3]})',
    "ClassificationResults([1, 0, 1], [0.9, 0.3, 0.1], calibration=True)",
    'SampleScores({"accuracy": [1, 0, 1], "Dice": [0.5, 0.75]}, metrics={"F1": 0.5})',
]
RESULTS_WITH_ROWS = (
    'ClassificationResults(["ill", "well"], [0.9, 0.2], classes=["well", "ill"], rows=[7, 3], metrics={"F1": 0.5})'
)


def test_per_case_results_package_list_and_evaluation_details_reach_the_node(folder: ProjectDir) -> None:
    """The script returns other results after each batch."""
    results = ", ".join([RESULTS_WITH_ROWS, *RESULTS_WITH_DETAILS])
    text = PROGRAM.format("").replace("float(self.count[0])", f"[{results}][int(self.count[0])]")
    (folder / "program/train.py").write_text(
        text.replace("import run_learner", "import ClassificationResults, SampleScores, run_learner")
    )
    with TrainingScriptRunner(folder, folder / "me").trial(
        TrainingScriptBundle.read(folder / "program"), load_project_swarm_settings(folder)
    ) as make:
        learner = make()
        found = learner.evaluate()
        assert (found["F1"], found["accuracy"], found.rows.tolist(), found.scores.cases) == (0.5, 1, [7, 3], (1, 1))
        assert {"Python", "numpy", "swarmp2p"} == learner.packages_in_use().keys()
        for returned in RESULTS_WITH_DETAILS:
            learner.train(1)
            found = learner.evaluate()
            expected = eval(returned, {"ClassificationResults": ClassificationResults, "SampleScores": SampleScores})
            assert (dict(found), found.details, found.shares_details) == (dict(expected), expected.details, True)
