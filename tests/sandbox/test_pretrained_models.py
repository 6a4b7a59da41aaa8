"""Listing, fetching and verifying pretrained models, with a mock hub and the real sandbox."""

import hashlib
import shutil
from pathlib import Path
from types import SimpleNamespace

import click
import huggingface_hub
import pytest

from swarmp2p import ConfigError
from swarmp2p.cli.local import new_command
from swarmp2p.cli.pretrained import pretrained_command
from swarmp2p.common.state_files import save_command_state
from swarmp2p.core.errors import LearnerFailed
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox import pretrained_download
from swarmp2p.sandbox.dry_run import TrainingScriptRunner, dry_run_script_on_one_batch
from swarmp2p.sandbox.pretrained_models import (
    MODEL_LIST_FILE,
    find_model_cache,
    read_model_list,
    render_model_list,
)
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from tests.sandbox.mock_hub import COMMIT, serve_models
from tests.sandbox.study_site import make_project, make_run, make_site, program_and_terms, write

WEIGHTS = b"the weights"
RELEASED = Path(__file__).parents[2] / "interop/released/pretrained/1.toml"


@pytest.fixture
def hub(tmp_path, monkeypatch):
    tiny = {"config.json": b"{}", "model.safetensors": WEIGHTS, "pytorch_model.bin": b"pickle", "modeling.py": b"pass"}
    models = {
        "lab/tiny": tiny | {"README.md": b"", "onnx/config.json": b"{}", "pooling/config.json": b"[]"},
        "lab/old": {"config.json": b"{}", "pytorch_model.bin": b"pickle"},
    }
    with serve_models(models, tmp_path / "huggingface", monkeypatch) as hub:
        yield hub


@pytest.fixture
def project(hub, tmp_path, monkeypatch):
    new_command.main([str(tmp_path / "project"), "--for", "numpy"], standalone_mode=False)
    monkeypatch.chdir(tmp_path / "project")
    return TrainingScriptRunner(ProjectDir(tmp_path / "project"), tmp_path / "project/me")


@pytest.fixture
def listed(project, hub):
    """A project that lists lab/tiny and has not fetched it."""
    pretrained("add", "lab/tiny")
    shutil.rmtree("me/pretrained")
    hub.requests.clear()
    return project


def pretrained(*words):
    pretrained_command.main([*words], standalone_mode=False)


def models_of(runner):
    return read_model_list(program_and_terms(runner)[0].files)


def cache_of(runner):
    return find_model_cache(program_and_terms(runner)[0].files, runner.folder, runner.home)


def stored_files():
    return sorted(path.name for path in Path("me/pretrained").rglob("*") if path.is_file())


def test_add_pins_the_safe_files_and_sends_no_telemetry(project, hub):
    pretrained("add", "lab/tiny")
    (model,) = models_of(project)
    assert (model.name, model.revision) == ("lab/tiny", COMMIT)
    assert {file.path: (file.size, file.sha256) for file in model.files} == {
        path: (len(data), hashlib.sha256(data).hexdigest())
        for path, data in {"config.json": b"{}", "model.safetensors": WEIGHTS, "pooling/config.json": b"[]"}.items()
    }
    assert hub.downloads().count("model.safetensors") == 1
    assert all("lab/tiny" in path and "torch" not in headers["User-Agent"] for _, path, headers in hub.requests)


def test_pickles_need_an_explicit_choice_and_earlier_downloads_are_reused(project, hub, capsys):
    pretrained("add", "lab/tiny")
    with pytest.raises(ConfigError, match=r"no weights in the safetensors format.*--include.*pytorch_model\.bin"):
        pretrained("add", "lab/old")
    pretrained("add", "lab/old", "--include", "*.bin")
    assert "can contain code: pytorch_model.bin" in capsys.readouterr().out
    pretrained("add", "lab/tiny", "--exclude", "pooling/*")
    assert [(model.name, len(model.files)) for model in models_of(project)] == [("lab/old", 2), ("lab/tiny", 2)]
    assert hub.downloads().count("model.safetensors") == 1
    assert cache_of(project).is_dir()


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["../tiny"], "is not the name of a model"),
        (["lab/missing"], "has no public model named lab/missing"),
        (["lab/tiny", "--revision", "v9"], "does not have the requested revision"),
        (["lab/tiny", "--include", "*.gguf"], "No file of lab/tiny matches"),
    ],
)
def test_add_refuses_and_writes_nothing(project, words, problem):
    with pytest.raises(ConfigError, match=problem):
        pretrained("add", *words)
    assert models_of(project) == []


@pytest.mark.parametrize(
    ("served", "is_downloaded"), [(WEIGHTS.upper(), True), (WEIGHTS * 1000, False)], ids=["digest", "size"]
)
def test_a_file_that_differs_from_the_list_is_discarded(listed, hub, served, is_downloaded):
    hub.models["lab/tiny"]["model.safetensors"] = served
    with pytest.raises(ConfigError, match=r"model\.safetensors .* does not have the size and SHA-256 digest"):
        pretrained("fetch")
    assert ("model.safetensors" in hub.downloads()) == is_downloaded
    assert stored_files() == ["config.json"]
    with pytest.raises(ConfigError, match=r"lab/tiny, which this site has not fetched.*swarmp2p pretrained fetch"):
        cache_of(listed)


def test_an_interrupted_download_continues_and_a_damaged_copy_is_replaced(listed, hub, monkeypatch):
    monkeypatch.setattr(huggingface_hub.file_download, "time", SimpleNamespace(sleep=lambda seconds: None))
    hub.broken = {"model.safetensors"}
    with pytest.raises(ConfigError, match=r"Could not fetch the pretrained model lab/tiny.*again"):
        pretrained("fetch")
    assert stored_files() == ["config.json"]
    hub.broken = set()
    for expected in (["model.safetensors", "config.json"], ["model.safetensors"]):
        hub.requests.clear()
        pretrained("fetch")
        (weights,) = cache_of(listed).rglob("model.safetensors")
        assert (hub.downloads(), weights.read_bytes()) == (expected, WEIGHTS)
        weights.chmod(0o644)
        weights.write_bytes(WEIGHTS.upper())


def test_a_full_disk_is_reported_before_any_download(listed, hub, monkeypatch):
    monkeypatch.setattr(pretrained_download.shutil, "disk_usage", lambda path: SimpleNamespace(free=5))
    with pytest.raises(ConfigError, match="has no space for the pretrained models"):
        pretrained("fetch")
    assert hub.requests == []


def test_a_site_without_internet_uses_a_verified_copy_of_its_own_cache(listed, hub, monkeypatch):
    snapshot = Path(huggingface_hub.snapshot_download("lab/tiny", endpoint=hub.url))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    hub.requests.clear()
    (snapshot / "model.safetensors").write_bytes(WEIGHTS.upper())
    with pytest.raises(ConfigError, match=r"Could not fetch.*HF_ENDPOINT.*HF_HUB_CACHE"):
        pretrained("fetch")
    (snapshot / "model.safetensors").write_bytes(WEIGHTS)
    pretrained("fetch")
    (snapshot / "model.safetensors").write_bytes(b"")
    assert [path.read_bytes() for path in cache_of(listed).rglob("*.safetensors")] == [WEIGHTS]
    assert (stored_files(), hub.requests) == (["config.json", "config.json", "main", "model.safetensors"], [])


def test_a_gated_model_needs_the_sites_own_token(listed, hub, monkeypatch):
    hub.token = "hf_of_this_test"
    with pytest.raises(ConfigError, match=r"is gated.*hf auth login"):
        pretrained("fetch")
    monkeypatch.setenv("HF_TOKEN", hub.token)
    pretrained("fetch")
    assert cache_of(listed).is_dir()


def test_nothing_is_fetched_for_an_unapproved_script_without_consent(listed, hub, monkeypatch):
    save_command_state(listed.home / "accepted.json", {"joined": False})
    with pytest.raises(ConfigError, match="has not fetched"):
        dry_run_script_on_one_batch(listed, *program_and_terms(listed), None)
    monkeypatch.setattr(click.termui, "visible_prompt_func", lambda prompt: "n")
    with pytest.raises(click.Abort):
        pretrained("fetch")
    assert hub.requests == []


def test_the_review_does_not_show_the_password_of_a_mirror(monkeypatch):
    monkeypatch.setenv("HF_ENDPOINT", "https://me:secret@mirror.example:8443/hf/")
    assert pretrained_download.hub_url(public=True) == "https://mirror.example:8443"


SCRIPT = """
import os
from pathlib import Path
from huggingface_hub import get_token, hf_hub_download
from huggingface_hub.errors import EntryNotFoundError

assert Path(hf_hub_download("lab/tiny", "model.safetensors")).read_bytes() == b"the weights"
cache = Path(os.environ["HF_HUB_CACHE"])
assert len([path for path in cache.rglob("*") if path.is_file()]) == 4 and get_token() is None
assert not SANDBOXED or os.statvfs(cache).f_flag & os.ST_RDONLY
try:
    hf_hub_download("lab/tiny", "optional.json")
except EntryNotFoundError:
    pass
"""


@pytest.mark.parametrize("sandboxed", [True, False])
def test_the_script_sees_only_the_listed_files(project, hub, monkeypatch, sandboxed):
    monkeypatch.setenv("HF_TOKEN", "hf_of_this_test")
    pretrained("add", "lab/tiny")
    script = Path("program/train.py")
    script.write_text(SCRIPT.replace("SANDBOXED", str(sandboxed)) + script.read_text())
    hub.requests.clear()
    runner = TrainingScriptRunner(project.folder, project.home, sandboxed)
    assert "trained on one batch" in dry_run_script_on_one_batch(runner, *program_and_terms(runner), None)
    assert hub.requests == []


LIKE_A_TOKENIZER = """
try:
    hf_hub_download("lab/other", "vocab.json")
except errors.EntryNotFoundError:
    pass
"""


@pytest.mark.parametrize(
    ("has_list", "code", "advice"),
    [
        (False, 'hf_hub_download("lab/other", "config.json")', "run `swarmp2p pretrained add lab/other`"),
        (True, LIKE_A_TOKENIZER, "run `swarmp2p pretrained add lab/other`"),
        (True, 'hf_hub_download("lab/tiny", "modeling.py")', "modeling.py of .* add lab/tiny --include"),
    ],
    ids=["no list", "another model", "another file"],
)
def test_an_unlisted_model_is_named_and_not_retried(project, caplog, has_list, code, advice):
    if has_list:
        pretrained("add", "lab/tiny")
    Path("program/train.py").write_text(f"from huggingface_hub import errors, hf_hub_download\n{code}")
    program, terms = program_and_terms(project)
    start = project.starter(program, project.folder / "program", terms)
    with pytest.raises(LearnerFailed, match=f"(?s){advice}"):
        TrainingScriptProxyLearner(start, project.home / "scratch", terms, max_starts=3)
    assert "Restarting" not in caplog.text


def test_the_runs_of_a_study_use_the_models_of_its_directory(hub, tmp_path, monkeypatch):
    site = make_site(tmp_path)
    study = make_project(site / "studies/cad", site / "datasets/cardio", "")
    write(study.folder / "study.toml", "")
    monkeypatch.chdir(study.folder.path)
    pretrained("add", "lab/tiny")
    run = make_run(site, "first", "")
    shutil.copy(f"program/{MODEL_LIST_FILE}", run.folder / "program")
    assert cache_of(run) == cache_of(study)
    assert cache_of(run).parent == site / "me/pretrained"


def test_the_released_list_opens():
    models = read_model_list({MODEL_LIST_FILE: RELEASED.read_bytes()})
    assert [(model.name, model.size) for model in models][1] == ("timm/resnet18.a1_in1k", 46_808_201)
    assert read_model_list({MODEL_LIST_FILE: render_model_list(models).encode()}) == models


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        *(("timm/resnet18.a1_in1k", name, "not the name") for name in ("../x", "/etc", "a/b/c", "a--b", "a/b\\n", "")),
        *(("vocab.txt", path, "invalid file name") for path in ("../key", "/key", "a/../b", "a//b", ".git", "a\\n")),
        ("vocab.txt", "CONFIG.json", "collide"),
        ("vocab.txt", "config.json/x", "collide"),
        ("timm/resnet18.a1_in1k", "sentence-transformers/all-minilm-l6-v2", "twice"),
        ("491b427b45c94c7fb0e78b5474cc919aff584bbf", "main", "must be a commit"),
        ("size = 755", "size = -1", "needs a size"),
        ('"a15887d3', '"', "64 hexadecimal digits"),
        ("revision =", 'url = "https://example.org"\nrevision =', "exactly the keys"),
        ("version = 1", "version = 2", "Upgrade swarmp2p"),
        ("version = 1", "", "must consist of"),
        ("version = 1", "version", "not valid TOML"),
    ],
)
def test_an_invalid_list_is_refused(old, new, problem):
    with pytest.raises(ConfigError, match=problem):
        read_model_list({MODEL_LIST_FILE: RELEASED.read_text().replace(old, new).encode()})
