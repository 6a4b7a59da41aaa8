"""A review describes the script's pretrained models, and they are fetched only once it is approved."""

import pytest

from swarmp2p import ConfigError
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.diagnostics import program_checks
from swarmp2p.project.founding import accept
from swarmp2p.project.program_vote import ScriptChangeVoteCommand
from swarmp2p.sandbox.pretrained_download import pin_model
from swarmp2p.sandbox.pretrained_models import MODEL_LIST_FILE, find_model_cache, render_model_list
from tests.project.inviter import Declined, approving, declining
from tests.project.program_versions_support import TALLY
from tests.project.review_approval_support import SECOND, Member
from tests.sandbox.mock_hub import COMMIT, serve_models


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr(program_checks, "_check_script_execution", lambda *_: [])  # Other tests run the script.
    models = {"lab/old": {"config.json": b"{}", "pytorch_model.bin": b"pickle"}}
    with serve_models(models, tmp_path / "huggingface", monkeypatch) as hub:
        hub.model = pin_model("lab/old", include=["*.bin"])
        hub.requests.clear()
        yield hub


def check_order(hub, folder, review, answer, has_signed):
    with pytest.raises(Declined):
        answer(declining())
    assert (hub.requests, (folder / "me/pretrained").exists()) == ([], False)
    text = (folder / review).read_text()
    assert f"The model `lab/old` at revision `{COMMIT}` has 0.1 MB" in text
    assert f"| `pytorch_model.bin` | 6 | `{hub.model.files[1].sha256}` |" in text
    assert "can contain code that runs with the script's permissions:** `pytorch_model.bin`." in text
    assert f"downloads them from `{hub.url}`" in text
    assert "| `/run/swarmp2p/models` | read-only |" in text

    hub.models["lab/old"]["config.json"] = b"[]"
    with pytest.raises(ConfigError, match="was discarded"):
        answer(approving())
    assert not has_signed()
    hub.models["lab/old"]["config.json"] = b"{}"
    answer(approving())
    assert has_signed()
    assert find_model_cache(
        {MODEL_LIST_FILE: render_model_list([hub.model]).encode()}, ProjectDir(folder), folder / "me"
    )
    return text


@pytest.mark.integration
def test_accepting_a_ticket_fetches_models_after_approval_and_before_signing(inviter, hub, tmp_path, monkeypatch):
    monkeypatch.setattr(accept, "require_runnable_script", program_checks.require_runnable_script)
    (inviter.folder / f"program/{MODEL_LIST_FILE}").write_text(render_model_list([hub.model]))
    inviter.reopen()
    site = tmp_path / "sued"
    text = check_order(hub, site, "REVIEW.md", lambda reviewer: inviter.accept(site, reviewer), inviter.has_agreement)
    assert f"| `{hub.url}` and the storage servers to which it redirects | Downloading" in text


@pytest.mark.integration
def test_accepting_a_script_change_fetches_models_after_approval_and_before_signing(hub, tmp_path, monkeypatch):
    async def tally(_):
        return TALLY

    monkeypatch.setattr(ScriptChangeVoteCommand, "_read_tally", tally)
    member = Member(tmp_path / "member")
    member.receive(TrainingScriptBundle(SECOND.files | {MODEL_LIST_FILE: render_model_list([hub.model]).encode()}))
    check_order(hub, member.path, "REVIEW-change-1.md", member.accept, lambda: bool(member.signed))
