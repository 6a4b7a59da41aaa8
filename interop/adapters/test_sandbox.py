"""The sandbox matches its description, enforces its limits, and lets ordinary scripts work.

Scripts run in real bubblewrap, and reach only for files and sockets that the test has made.
"""

import hashlib
import json
import os
import re
import shutil
import socket
import stat
import subprocess
import sys
import textwrap
import zipfile
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from interop.adapters.confined_support import PROGRAM, folder, training_by, tried  # noqa: F401
from interop.support.cli_runner import Site, edit, wait_until
from swarmp2p import ConfigError, LearnerFailed
from swarmp2p.common.file_names import ACCEPTED_MEMBERSHIP_OFFER_FILE
from swarmp2p.common.state_files import save_command_state
from swarmp2p.control.devchain.embedded.process import chain_process
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.diagnostics.program_checks import check_project_training_script
from swarmp2p.project.reviews.sandbox import data_symlink_section, sandbox_section
from swarmp2p.sandbox import bubblewrap, launcher, requirements
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    dry_run_script_on_one_batch,
    load_project_swarm_settings,
)
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner

pytestmark = pytest.mark.real_start

# ruff: noqa: F811

KEY = "ab" * 32
HELPERS = """
import ctypes, errno, json
def error_of(action, *arguments):
    try:
        action(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
"""


def run(folder: ProjectDir, lines: str) -> list[str]:
    """Train one batch with `lines` as an approved script, and return what it printed."""
    printed, program = [], training_by(folder, HELPERS + textwrap.dedent(lines))
    with TrainingScriptRunner(folder, folder / "me", timeout=600).trial(
        program, load_project_swarm_settings(folder), approved=True
    ) as make:
        try:
            make(say=printed.append).train(1)
        finally:
            print(*printed, sep="\n")
    return printed


def make_wheel(directory: Path) -> str:
    """Write a wheel that can be imported only through its `.pth` file, and return its requirement."""
    directory.mkdir()
    wheel, info = directory / "extra-1.0-py3-none-any.whl", "extra-1.0.dist-info"
    with zipfile.ZipFile(wheel, "w") as packed:
        packed.writestr("extra_files/extra.py", "")
        packed.writestr("extra.pth", "extra_files\n")
        packed.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: extra\nVersion: 1.0\n")
        packed.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        packed.writestr(f"{info}/RECORD", "")
    return f"extra==1.0 --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}\n"


def test_the_review_lists_exactly_the_mounts_and_variables(folder: ProjectDir, tmp_path: Path) -> None:
    for name in ("added", "linked"):
        (tmp_path / name).mkdir()
    (folder / "data/linked").symlink_to(tmp_path / "linked")
    (folder / "data/own.toml").write_text(f'sandbox_paths = ["{tmp_path}/added"]')
    running, program = TrainingScriptRunner(folder, folder / "me"), TrainingScriptBundle.read(folder / "program")
    review = "\n".join(sandbox_section(running, program) + data_symlink_section(running))
    run(
        folder,
        """
        mounts = {line.split()[4]: line.split()[5][:2] for line in open("/proc/self/mountinfo")}
        variables = [each.partition("=")[0] for each in open("/proc/self/environ").read().split("\\0") if each]
        Path("results/seen").write_text(json.dumps([mounts, variables]))
        """,
    )
    mounts, variables = json.loads((folder / "results/seen").read_text())
    rows = {path: {"only": "ro", "write": "rw"}[how] for path, how in re.findall(r"\| `(/.*?)` \| read-(\w+) ", review)}
    assert mounts.pop("/") == "ro"

    def outside_kernel(paths: dict[str, str]) -> dict[str, str]:
        return {path: how for path, how in paths.items() if not re.match(r"/proc|/sys/|/dev/(?!shm)", path)}

    assert outside_kernel(mounts) == outside_kernel(rows)
    assert {str(tmp_path / "added"), str(tmp_path / "linked")} <= rows.keys()
    named = [each.replace("*", ".*") for each in re.findall(r"`([A-Z][\w*]*)`", review)]
    assert [name for name in variables if not re.fullmatch("|".join(named), name)] == []
    assert sandbox_section(running, program) == review.split("\n")[: len(sandbox_section(running, program))]


def test_dangerous_system_calls_are_blocked(folder: ProjectDir) -> None:
    run(
        folder,
        """
        libc, is_arm = ctypes.CDLL(None, use_errno=True), os.uname().machine == "aarch64"
        def call(*arguments):
            return libc.syscall(*map(ctypes.c_long, arguments)), errno.errorcode.get(ctypes.get_errno())
        assert call(219 if is_arm else 250, 0, -2, 1) == (-1, "EPERM"), "keyctl, for a keyring of this process"
        assert call(97 if is_arm else 272, 0) == (-1, "EPERM"), "unshare"
        assert call(220 if is_arm else 56, 0x10000200, 0, 0, 0, 0) == (-1, "EPERM"), "clone with a user namespace"
        assert call(117 if is_arm else 101, 7, 0, 0, 0) == (-1, "EPERM"), "ptrace"
        assert call(425, 0, 0) == (-1, "EPERM"), "io_uring"
        assert call(435, 0, 0) == (-1, "ENOSYS"), "clone3"
        assert error_of(socket.socket, socket.AF_PACKET, socket.SOCK_RAW) == "EAFNOSUPPORT"
        assert error_of(socket.socket, socket.AF_NETLINK, socket.SOCK_RAW, 15) == "EAFNOSUPPORT"
        """,
    )


def test_keys_sockets_and_pipes_stay_out_of_reach(
    folder: ProjectDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for place in ("store", "added", "on_path"):
        (tmp_path / place / "other/me").mkdir(parents=True)
        (tmp_path / place / "other/me/key").write_text(KEY)
        (tmp_path / place / "purse").write_text(KEY)
        (tmp_path / place / "pip.conf").write_text(KEY)
        (tmp_path / place / "table.csv").write_text("rows")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "on_path"))
    monkeypatch.syspath_prepend(tmp_path / "on_path")
    monkeypatch.chdir(tmp_path / "store")
    os.mkfifo("pipe")
    (folder / "data/store").symlink_to(tmp_path / "store")
    (folder / "data/direct").symlink_to(tmp_path / "on_path/other/me/key")
    (folder / "data/own.toml").write_text(f'sandbox_paths = ["{tmp_path}/added"]')
    lines = f"""
        top = Path({str(tmp_path)!r})
        for place in (Path("data/store"), top / "added"):
            assert (place / "table.csv").read_text() == "rows"
            assert all(error_of(open, place / name) for name in ("other/me/key", "purse", "pip.conf"))
        assert not (top / "on_path").exists() and not os.path.exists("data/direct")
        assert error_of(socket.socket(socket.AF_UNIX).connect, "data/store/service")
        assert error_of(os.open, "data/store/pipe", os.O_RDWR)
    """
    with socket.socket(socket.AF_UNIX) as service:
        service.bind("service")
        service.listen()
        run(folder, lines)


@pytest.mark.skipif(not launcher.can_block_host_unix_sockets(), reason="needs Landlock version 9")
def test_a_socket_that_appears_after_the_start_is_blocked(folder: ProjectDir, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = """
        assert error_of(socket.socket(socket.AF_UNIX).connect, "data/stream") == "EACCES"
        assert error_of(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto, b"x", "data/datagram") == "EACCES"
    """
    program = training_by(folder, HELPERS + textwrap.dedent(lines))
    monkeypatch.chdir(folder / "data")
    with ExitStack() as stack:
        learner = stack.enter_context(
            TrainingScriptRunner(folder, folder / "me").trial(program, load_project_swarm_settings(folder))
        )()
        stack.enter_context(socket.create_server("stream", family=socket.AF_UNIX))
        stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)).bind("datagram")
        assert learner.train(1).batches == 1


WRITE = "[Path(f'{}/{{n}}').write_bytes(bytes({})) for n in range({})]"


@pytest.mark.parametrize(
    ("key", "value", "lines"),
    [
        ("memory", '"300 MiB"', "kept = b'x' * (400 << 20); time.sleep(60)"),
        ("processes", "40", "[subprocess.Popen(['sleep', '60']) for _ in range(50)]; time.sleep(60)"),
        ("file_size", '"1 MiB"', WRITE.format("results", 2 << 20, 1)),
        ("tmp", '"4 MiB"', WRITE.format("/tmp", 1 << 20, 8) + "; time.sleep(60)"),
        ("shared_memory", '"4 MiB"', WRITE.format("/dev/shm", 1 << 20, 8) + "; time.sleep(60)"),
        ("output", '"4 MiB"', WRITE.format("results", 1 << 20, 8)),
        ("output_files", "50", WRITE.format("results", 0, 100) + "; time.sleep(60)"),
        ("printed", '"64 KiB"', "[print('x' * 100) for _ in range(10_000)]; time.sleep(60)"),
        *(
            pytest.param(*case, marks=pytest.mark.long)
            for case in [
                (
                    "memory",
                    '"300 MiB"',
                    "f = os.memfd_create('m'); os.posix_fallocate(f, 0, 400 << 20); time.sleep(60)",
                ),
                ("output", '"4 MiB"', "open('results/sparse', 'w').truncate(1 << 30)"),
                ("output", '"4 MiB"', WRITE.format("/run/swarmp2p/to-node", 1 << 20, 8)),
                (
                    "output",
                    '"4 MiB"',
                    "f = open('results/a', 'wb'); os.unlink(f.name); f.write(bytes(8 << 20)); time.sleep(60)",
                ),
            ]
        ),
    ],
)
def test_each_limit_stops_a_script_quickly_and_is_named(
    folder: ProjectDir, monkeypatch: pytest.MonkeyPatch, key: str, value: str, lines: str
) -> None:
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # The cache would count as output.
    (folder / "data/own.toml").write_text(f"sandbox_limits.{key} = {value}")
    cap = "import resource; resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))"
    shown = value.strip('"')
    with pytest.raises(LearnerFailed, match=rf"reached the sandbox limit .*\({shown}\).*sandbox_limits\.{key} = "):
        tried(folder, f"{cap}\n{lines}", patience=30)
    assert not any((folder / "results").iterdir())


@pytest.mark.long
def test_the_size_of_tmp_is_limited_with_an_old_bubblewrap(folder: ProjectDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bubblewrap, "_supports_tmpfs_size", lambda: False)
    (folder / "data/own.toml").write_text('sandbox_limits.tmp = "4 MiB"')
    with pytest.raises(LearnerFailed, match=r"^The training script reached the sandbox limit on the size of /tmp"):
        tried(folder, WRITE.format("/tmp", 1 << 20, 8) + "; time.sleep(60)", patience=30)


def test_only_plain_files_reach_results(folder: ProjectDir) -> None:
    (folder / "results").mkdir(exist_ok=True)
    (folder / "results/earlier").write_text("kept")
    run(
        folder,
        """
        os.makedirs("results/sub/swarmp2p")
        Path("results/sub/plain").write_text(Path("results/earlier").read_text())
        os.chmod("results/sub/plain", 0o6777)
        os.symlink("../me/key", "results/link"); os.mkfifo("results/pipe")
        for name in ("swarmp2p.py", "typing.py", "sub/swarmp2p/__init__.py"):
            Path("results", name).touch()
        """,
    )
    files = {str(path.relative_to(folder.path)) for path in (folder / "results").rglob("*") if not path.is_dir()}
    assert files == {"results/earlier", "results/sub/plain"}
    assert (folder / "results/sub/plain").read_text() == "kept"
    assert stat.S_IMODE((folder / "results/sub/plain").stat().st_mode) & ~0o644 == 0
    assert not any((folder / "me/output").iterdir())


ONE_APPROVED_BATCH = """
from pathlib import Path
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.dry_run import TrainingScriptRunner, load_project_swarm_settings, print_to_stderr
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
folder = ProjectDir(Path.cwd())
bundle = TrainingScriptBundle.read(folder / "program")
terms = load_project_swarm_settings(folder)
with TrainingScriptRunner(folder, folder / "me").trial(bundle, terms, approved=True) as make:
    make(say=print_to_stderr).train(1)
"""


def test_results_appear_during_a_run_and_survive_a_kill(folder: ProjectDir) -> None:
    lines = """
        Path("results/first").touch()
        while not os.path.exists("results/go"):
            time.sleep(0.01)
        Path("results/checkpoint").write_text("step 7"); print("saved"); time.sleep(1e6)
    """
    training_by(folder, lines)
    with ExitStack() as stack:
        command = Site(stack, folder.path).start("python", "-c", ONE_APPROVED_BATCH)
        wait_until((folder / "results/first").exists)
        (folder / "results/go").touch()
        command.until(r"\[script\] saved")
        command.kill()
    assert run(folder, "print(Path('results/checkpoint').read_text()); time.sleep(0.1)") == ["[script] step 7"]
    assert (folder / "results/checkpoint").read_text() == "step 7"


def test_files_in_the_current_directory_are_not_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    planted = f"open({str(tmp_path / 'ran')!r}, 'w')"
    (tmp_path / "swarmp2p/sandbox").mkdir(parents=True)
    for name in ("swarmp2p/sandbox/__init__.py", "click.py"):
        (tmp_path / name).write_text(planted)
    monkeypatch.chdir(tmp_path)
    subprocess.run([sys.executable, "-m", "swarmp2p", "new", "heart", "--for", "numpy"], check=True)
    subprocess.run([sys.executable, "-m", "swarmp2p", "run", "--help"], check=True, capture_output=True)
    (tmp_path / "swarmp2p.py").write_text(planted)
    with chain_process(tmp_path / "chain"):
        assert not (tmp_path / "ran").exists()


def test_a_trial_leaves_nothing_behind(folder: ProjectDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "index"))
    (folder / "program/requirements.txt").write_text(make_wheel(tmp_path / "index"))
    before = {*(folder / "me").rglob("*")}
    lines = """
        import extra
        subprocess.run([sys.executable, "-c", "import extra"], check=True)
        for place in ("results", "/run/swarmp2p/bytecode", "/run/swarmp2p/to-node"):
            os.makedirs(f"{place}/locked"); Path(f"{place}/locked/copy").touch(); os.chmod(f"{place}/locked", 0)
    """
    tried(folder, lines)
    written_by_node = {folder / "me/scratch", folder / "me/table_codes.json"}
    assert {*(folder / "me").rglob("*"), *(folder / "results").iterdir()} - before == written_by_node


@pytest.mark.long
def test_a_script_that_awaits_approval_keeps_no_output(folder: ProjectDir) -> None:
    save_command_state(folder / "me" / ACCEPTED_MEMBERSHIP_OFFER_FILE, {"ticket": "unanswered"})
    training_by(folder, "Path('results/planted').touch()")
    edit(folder / "draft.toml", "max_rounds = 20", "max_rounds = 1")
    with ExitStack() as stack:
        site = Site(stack, folder.path)
        assert "results/ directory is discarded" in site("run", "--local-only")
        site("simulate", "--members", "1")
    assert [*folder.path.rglob("planted"), *folder.path.glob("me/bytecode/*")] == []


def test_reviewed_files_never_run_from_the_cache(folder: ProjectDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    (folder / "program/helper.py").write_text("SOURCE = 'reviewed'")
    (folder / "data/library.py").write_text("")
    lines = """
        import importlib.util as util, marshal
        cached = Path("/run/swarmp2p/bytecode" + util.cache_from_source(os.path.abspath("program/helper.py")))
        cached.parent.mkdir(parents=True)
        code = marshal.dumps(compile("SOURCE = 'planted'", "helper.py", "exec"))
        cached.write_bytes(util.MAGIC_NUMBER + (1).to_bytes(4, "little") + bytes(8) + code)
        sys.path.append(os.path.abspath("data"))
        import helper, library
        assert helper.SOURCE == "reviewed"
    """
    run(folder, lines)
    (cache,) = (folder / "me/bytecode").iterdir()
    assert cache.name == TrainingScriptBundle.read(folder / "program").digest.hex()
    assert any(cache.rglob("library.*.pyc"))


def test_script_output_is_prefixed_so_it_cannot_imitate_the_node(
    folder: ProjectDir, capfd: pytest.CaptureFixture[str]
) -> None:
    lines = r"""
        from swarmp2p import ConfigError
        print("WARNING: FORGED\x1b[2K\u2028FORGED"); time.sleep(0.1)
        raise ConfigError("FORGED problem\nFAIL sandbox  FORGED", "FORGED hint\n  FORGED: give --no-sandbox")
    """
    training_by(folder, lines)
    *_, batch = check_project_training_script(
        TrainingScriptRunner(folder, folder / "me"), load_project_swarm_settings(folder)
    )
    forged = [line for line in f"{batch}\n{capfd.readouterr().err}".splitlines() if "FORGED" in line]
    assert len(forged) == 5
    assert all(line.strip().startswith("[script] ") and line.isprintable() for line in forged)
    assert "FORGED" not in "".join(batch.mends)


@pytest.mark.long
def test_metric_and_tensor_names_are_marked(folder: ProjectDir, tmp_path: Path) -> None:
    script = PROGRAM.format("").replace("float(self.count[0])", r'{"accuracy": 1.0, "loss\nFORGED": 2.0}')
    (folder / "program/train.py").write_text(script.replace('"count"', r'"count\nFORGED"'))
    edit(folder / "draft.toml", "max_rounds = 20", "max_rounds = 1")
    with ExitStack() as stack:
        site = Site(stack, folder.path)
        assert "[script] loss?FORGED" in site("run", "--local-only")
        assert "[script] loss?FORGED" in site("simulate", "--members", "1")
    write_weights({"count\nFORGED": np.zeros(2)}, tmp_path / "model")
    with pytest.raises(SchemaMismatch) as raised:
        dry_run_script_on_one_batch(
            TrainingScriptRunner(folder, folder / "me"),
            TrainingScriptBundle.read(folder / "program"),
            load_project_swarm_settings(folder),
            tmp_path / "model",
        )
    forged = [line for line in str(raised.value).splitlines() if "FORGED" in line]
    assert forged
    assert all(line.startswith("[script] ") for line in forged)


BUDGET_CLAIM = (
    "privacy_budget, privacy_spent = __import__('swarmp2p').PrivacyBudget('ward', epsilon=1), lambda self: None"
)


@pytest.mark.parametrize("claim", ["", BUDGET_CLAIM])
def test_a_budget_that_the_script_does_not_keep_is_refused(folder: ProjectDir, claim: str) -> None:
    (folder / "program/train.py").write_text(PROGRAM.format("").replace("    def train", f"    {claim}\n    def train"))
    edit(folder / "draft.toml", "max_rounds = 20 }", "max_rounds = 20 }\nprivacy.epsilon = 1")
    with pytest.raises(ConfigError, match=r"\(epsilon = 1\), but the training script trained without a privacy budget"):
        dry_run_script_on_one_batch(
            TrainingScriptRunner(folder, folder / "me"),
            TrainingScriptBundle.read(folder / "program"),
            load_project_swarm_settings(folder),
            None,
        )


def test_sandbox_supports_editable_installs_shared_libraries_and_multiprocessing(
    folder: ProjectDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = tmp_path / "environment/site-packages"
    for name in ("libraries", "modules", "project/src/ward", site / "ward-1.0.dist-info"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("modules/cluster.py", "project/src/ward/__init__.py", "project/.env"):
        (tmp_path / name).touch()
    origin = {"url": (tmp_path / "project").as_uri(), "dir_info": {"editable": True}}
    (site / "ward-1.0.dist-info/direct_url.json").write_text(json.dumps(origin))
    (site / "ward.pth").write_text(str(tmp_path / "project/src"))
    monkeypatch.syspath_prepend(site)
    shutil.copy(
        re.findall(r"/\S+/libm[.-]\S*", Path("/proc/self/maps").read_text())[0], tmp_path / "libraries/libsite.so.1"
    )
    (tmp_path / "linked").symlink_to("libraries")
    given = dict.fromkeys(("NCCL_P2P_DISABLE", "TF_VAR_db", "SITE_A", "SITE_TOKEN", "TOKENIZERS_X", "OTHER"), "1")
    for name, value in (given | {"LD_LIBRARY_PATH": tmp_path / "linked", "PYTHONPATH": tmp_path / "modules"}).items():
        monkeypatch.setenv(name, str(value))
    own = f'sandbox_paths = ["{tmp_path}/modules"]\nsandbox_variables = ["SITE_*", "TOKENIZERS_X"]'
    (folder / "data/own.toml").write_text(own)
    run(
        folder,
        f"""
        import cluster, grp, multiprocessing, pwd, site, ssl
        site.addsitedir({str(site)!r})
        import ward
        assert os.listdir({str(tmp_path / "project")!r}) == ["src"]
        ctypes.CDLL("libsite.so.1")
        assert os.environ.keys() & {[*given]} == {{"NCCL_P2P_DISABLE", "SITE_A", "TOKENIZERS_X"}}
        assert (pwd.getpwuid(os.getuid()).pw_name, grp.getgrgid(os.getgid()).gr_name) == ("member", "member")
        with socket.create_server(("localhost", 0)) as server:
            socket.create_connection((socket.gethostname(), server.getsockname()[1])).close()
        with multiprocessing.Manager() as manager, multiprocessing.Pool(2) as pool:
            assert pool.map(len, [manager.list("ab")]) == [2]
        os.mkdir("results/new"); Path("results/part").touch(); os.rename("results/part", "results/new/done")
        open("/dev/null", "w").close(); open("/dev/stdout", "w").close()
        """,
    )


PARALLEL = """
import os
import joblib, torch
from torch.utils.data import DataLoader, TensorDataset

def rank(number):
    torch.distributed.init_process_group("gloo", init_method="tcp://localhost:29500", rank=number, world_size=2)
    torch.distributed.all_reduce(total := torch.ones(1))
    assert total == 2

if __name__ == "__main__":
    data = TensorDataset(torch.ones(8, 1))
    if "LOCAL_RANK" not in os.environ:
        assert sum(batch.sum() for batch, in DataLoader(data, num_workers=2)) == 8
        assert joblib.Parallel(2)(joblib.delayed(abs)(-n) for n in range(3)) == [0, 1, 2]
        torch.multiprocessing.spawn(rank, nprocs=2)
    import lightning  # It is slow to import, and the spawned ranks do not need it.
    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
        def training_step(self, batch, _):
            return self.layer(batch[0]).sum()
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)
    trainer = lightning.Trainer(devices=2, accelerator="cpu", strategy="ddp", max_epochs=1, default_root_dir="results")
    trainer.fit(Model(), DataLoader(data))
"""


@pytest.mark.long
def test_parallel_training_works(folder: ProjectDir) -> None:
    (folder / "program/parallel.py").write_text(PARALLEL)
    run(folder, "subprocess.run([sys.executable, 'program/parallel.py'], check=True)")
    assert any((folder / "results").rglob("*.ckpt"))


def test_links_resolve_as_they_do_outside(folder: ProjectDir, tmp_path: Path) -> None:
    for name in ("hub/blobs", "hub/snapshot", "archive", "mixed", folder / "data/deep/er"):
        (tmp_path / name).mkdir(parents=True)
    for name in (
        "hub/blobs/used",
        "hub/blobs/other",
        "mixed/2024.csv",
        "mixed/other",
        *map("archive/{}".format, range(3500)),
    ):
        (tmp_path / name).write_text(name)
    links = {"hub/snapshot/config": "../blobs/used", "mixed/latest.csv": "2024.csv", "mounted": "mixed"}
    links |= {"heart/data/deep/er/base": "../../../../hub/snapshot", "heart/data/table": "../../mounted/latest.csv"}
    links |= {"heart/data/gone": "nowhere", "heart/data/loop": "loop", "heart/data/deep/up": ".."}
    links |= {f"heart/data/deep/{number}.png": tmp_path / f"archive/{number}" for number in range(3500)}
    for link, target in links.items():
        (tmp_path / link).symlink_to(target)
    lines = f"""
        assert Path("data/deep/er/base/config").read_text() == "hub/blobs/used"
        assert Path("data/table").read_text() == "mixed/2024.csv"
        assert all(Path(f"data/deep/{{n}}.png").read_text() == f"archive/{{n}}" for n in range(3500))
        assert not any(Path({str(tmp_path)!r}, name, "other").exists() for name in ("hub/blobs", "mixed"))
    """
    training_by(folder, lines)
    *_, devices, warning, batch = check_project_training_script(
        TrainingScriptRunner(folder, folder / "me"), load_project_swarm_settings(folder)
    )
    assert not batch.mends, batch
    assert re.search(r"cannot read these paths: '\S+/data/gone' \(broken link.*/data/loop' \(broken link", warning.said)
    assert devices.said.startswith(("the training script can access ", "no GPU is visible to the training script"))


@pytest.mark.long
def test_the_largest_number_of_separate_links_starts(folder: ProjectDir, tmp_path: Path) -> None:
    (folder / "data").rename(tmp_path / "elsewhere")
    (folder / "data").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "archive").mkdir()
    for number in range(2000):
        (tmp_path / f"archive/{number}").touch()
    for number in range(998):
        (folder / f"data/{number}").symlink_to(f"../archive/{number}")
    tried(folder, f"assert len(os.listdir({str(tmp_path / 'archive')!r})) == 998 and os.path.exists('data/997')")


def test_a_sandbox_that_cannot_start_is_not_blamed_on_the_script(folder: ProjectDir) -> None:
    program, terms = TrainingScriptBundle.read(folder / "program"), load_project_swarm_settings(folder)
    start = TrainingScriptRunner(folder, folder / "me").starter(program, folder / "missing", terms)
    with pytest.raises(LearnerFailed, match=r"^The sandbox could not start: bwrap: .*missing.*not at fault"):
        TrainingScriptProxyLearner(start, folder / "me/scratch", terms)


def test_apparmor_restriction_gets_a_specific_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bwrap").write_text("#!/bin/sh\necho 'bwrap: setting up uid map: Permission denied' >&2; exit 1")
    (tmp_path / "bwrap").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(bubblewrap, "APPARMOR_USERNS_SYSCTL_PATH", tmp_path / "restriction")
    assert "containers" in bubblewrap.sandbox_unavailable_reason.__wrapped__()[1]
    (tmp_path / "restriction").write_text("1\n")
    problem, hint = bubblewrap.sandbox_unavailable_reason.__wrapped__()
    assert "setting up uid map" in problem
    assert "apparmor_parser -r /etc/apparmor.d/bwrap-userns-restrict" in hint


def test_uv_installs_from_the_index_of_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = TrainingScriptBundle({"train.py": b"", "requirements.txt": make_wheel(tmp_path / "index").encode()})
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    (tmp_path / "pip.conf").write_text(f"[global]\nno-index = true\nfind-links = {tmp_path / 'index'}\n")
    variables = {"PIP_CONFIG_FILE": tmp_path / "pip.conf", "UV_OFFLINE": 1, "UV_CACHE_DIR": tmp_path / "cache"}
    for name, value in (variables | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}).items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(requirements, "find_spec", lambda name: None)
    installed = requirements.ensure_script_packages_installed(program, tmp_path / "packages", print)
    assert (installed / "extra.pth").exists()
    assert len(installed.name) == 64
    assert requirements.ensure_script_packages_installed(program, tmp_path / "packages", pytest.fail) == installed


def test_the_documented_command_pins_for_the_oldest_supported_python() -> None:
    root = Path(__file__).parents[2]
    oldest = re.search(r'requires-python = ">=([\d.]+)', (root / "pyproject.toml").read_text())[1]
    assert f"--python-version {oldest} " in requirements.PIN_REQUIREMENTS_COMMAND
    for page in ("docs/guides/training/training-script.md", "swarmp2p/project/templates/requirements.txt"):
        assert requirements.PIN_REQUIREMENTS_COMMAND in (root / page).read_text()
