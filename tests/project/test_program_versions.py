"""Signatures decide which training script is active, and switching scripts preserves local edits."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmp2p import ConfigError
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, TrainingScriptChangeProposal
from swarmp2p.core.errors import ContentUnavailable, MessageRefused, SwarmError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.member_background_tasks import MemberNodeServices, round_to_two_significant_digits
from swarmp2p.project.program_versions import (
    ScriptChanges,
    TrainingScriptStore,
)
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from tests.project.program_versions_support import (
    FIRST,
    MANIFEST,
    SECOND,
    STRANGER,
    TALLY,
    THIRD,
    A,
    B,
    C,
    D,
    change,
)


@pytest.fixture
def folder(tmp_path: Path) -> ProjectDir:
    FIRST.write(tmp_path / "program")
    return ProjectDir(tmp_path)


@pytest.fixture
def programs(folder: ProjectDir) -> TrainingScriptStore:
    found = TrainingScriptStore(folder / "me")
    assert found.load_active(folder, MANIFEST) == FIRST
    for each in (SECOND, THIRD):
        found.keep(each)
    return found


def test_script_change_needs_as_many_signatures_as_a_vote(programs: TrainingScriptStore) -> None:
    as_a_wallet = change(SECOND, 1).with_signatures([C.address + bytes(65)])
    (heard,) = programs.merge_changes(TALLY, [change(SECOND, 1, A, STRANGER), change(SECOND, 1, A, B), as_a_wallet])
    assert (len(heard.signatures), TALLY.is_agreed(heard)) == (2, False)
    (heard,) = programs.merge_changes(TALLY, [change(SECOND, 1, D)])
    assert TALLY.is_agreed(heard)


@pytest.mark.parametrize(
    "heard",
    [
        change(SECOND, 1, STRANGER),
        change(SECOND, 1, A, days=-1),
        change(SECOND, 1, A, days=61),
        change(SECOND, 2**32 - 1, A),
        replace(change(SECOND, 1, A), chain_id=2),
    ],
)
def test_invalid_proposals_are_not_stored(programs: TrainingScriptStore, heard: TrainingScriptChangeProposal) -> None:
    assert programs.merge_changes(TALLY, [heard]) == []
    assert programs.read_state().changes == {}


def test_returning_member_receives_the_latest_agreed_change_after_its_deadline(programs: TrainingScriptStore) -> None:
    old, newer = change(SECOND, 1, A, B, C, days=-100), change(THIRD, 2, A, B, C, days=-50)
    assert [each.body for each in programs.merge_changes(TALLY, [newer, old])] == [newer.body]


def test_one_members_proposals_cannot_fill_the_disk_or_evict_others(programs: TrainingScriptStore) -> None:
    honest = change(SECOND, 1, A, B)
    programs.merge_changes(TALLY, [honest, change(THIRD, 5, D)])
    open_ = programs.merge_changes(
        TALLY, [change(TrainingScriptBundle({"train.py": bytes([at])}), 10 + at, D) for at in range(20)]
    )
    assert [each.body.number for each in open_] == [1, 29]
    assert (programs.get(SECOND.digest), programs.get(THIRD.digest)) == (SECOND, None)


def test_folder_must_contain_the_active_or_a_proposed_script(programs: TrainingScriptStore, folder: ProjectDir) -> None:
    (folder / "program/train.py").write_bytes(b"second")
    with pytest.raises(ConfigError, match=r"train\.py is changed.*vote program"):
        programs.load_active(folder, MANIFEST)
    programs.merge_changes(TALLY, [change(SECOND, 1, A)])
    assert programs.load_active(folder, MANIFEST) == FIRST


def test_edits_are_kept_when_the_program_changes(programs: TrainingScriptStore, folder: ProjectDir) -> None:
    (folder / "program/notes.txt").write_text("mine")
    programs.switch_to(folder, MANIFEST, change(SECOND, 1, A, B, C))
    assert TrainingScriptBundle.read(folder / "program") == programs.load_active(folder, MANIFEST) == SECOND
    assert (folder / "program-edited-1/notes.txt").read_text() == "mine"
    programs.switch_to(folder, MANIFEST, change(THIRD, 2, A, B, C))
    assert not (folder / "program-edited-2").exists()
    assert programs.merge_changes(TALLY, [change(SECOND, 1, A, B, C, D)]) == [], "nobody is led back"


def test_interrupted_switch_is_completed_on_the_next_load(
    programs: TrainingScriptStore, folder: ProjectDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(TrainingScriptBundle, "write", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            programs.switch_to(folder, MANIFEST, change(SECOND, 1, A, B, C))
    assert programs.load_active(folder, MANIFEST) == TrainingScriptBundle.read(folder / "program") == SECOND


def test_sample_counts_are_rounded_to_two_significant_digits() -> None:
    assert [*map(round_to_two_significant_digits, (1, 99, 314, 996, 123_456))] == [1, 99, 310, 1000, 120_000]


def script_changes(programs: TrainingScriptStore, packed: bytes = b"") -> ScriptChanges:
    """Return the type of documents at a member that gets `packed` when it asks for a script's files."""
    swarm = Mock(terms=TALLY.manifest, config=TALLY.config, domain=TALLY.domain, view=TALLY.view, now=TALLY.now)
    swarm.request = AsyncMock(return_value=packed)
    return ScriptChanges(swarm, programs)


@pytest.mark.parametrize("said", [b"", b"[1]", b"{}", b'[["x"]]', pytest.param(b"[" * 60_000, id="deep"), b"\xff"])
async def test_a_malformed_change_is_refused(programs: TrainingScriptStore, said: bytes) -> None:
    with pytest.raises(MessageRefused):
        await script_changes(programs).add(said, A.address)
    assert not programs.read_state().changes


async def test_a_change_is_passed_on_only_with_its_files(tmp_path: Path) -> None:
    programs = TrainingScriptStore(tmp_path / "empty")
    data = change(SECOND, 1, A).to_json().encode()
    with pytest.raises(ContentUnavailable):
        await script_changes(programs).add(data, A.address)
    with pytest.raises(SwarmError):
        await script_changes(programs, THIRD.to_bytes()).add(data, A.address)
    changes = script_changes(programs, SECOND.to_bytes())
    await changes.refresh()
    assert not changes.ids()
    await changes.add(data, A.address)
    assert [await changes.read(id_) for id_ in changes.ids()] == [data]
    assert programs.get(SECOND.digest) == SECOND


async def test_a_change_with_an_unknown_signer_is_asked_for_again(programs: TrainingScriptStore) -> None:
    """The signer may have enrolled in a block that this peer has not seen."""
    with pytest.raises(SwarmError, match="not a member") as raised:
        await script_changes(programs).add(change(SECOND, 1, A, STRANGER).to_json().encode(), A.address)
    assert not isinstance(raised.value, MessageRefused)
    assert [len(each.signatures) for each in programs.read_state().changes.values()] == [1]


@pytest.mark.enforces("Only an approved training script")
def test_a_majority_cannot_switch_the_script_without_this_sites_approval(
    programs: TrainingScriptStore, folder: ProjectDir
) -> None:
    node = MemberNodeServices(TrainingScriptRunner(folder, folder / "me"), MANIFEST, print, None)
    (agreed,) = programs.merge_changes(TALLY, [change(SECOND, 1, A, C, D)])
    for approved, expected in ((change(THIRD, 1), FIRST), (agreed, SECOND)):
        with programs.edit_state() as state:
            state.accepted.add(ballot_or_invitation_id(approved))
        node._process_changes(TALLY, Mock(view=TALLY.view), Mock())
        assert programs.load_active(folder, MANIFEST) == expected
