"""A site's stored decisions, and the move of one fit's files before the next."""

import json
import shutil

import pytest

from interop.compatibility.test_released_tables import unpack
from interop.released.make_table_project import MASKED_ARCHIVES
from swarmp2p import ConfigError
from swarmp2p.common.earlier_fits import count_earlier_fits
from swarmp2p.common.project_dir import ProjectDir
from swarmp2p.common.table_program import has_fixed_fit
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.disclosure.questions import Answer, Question
from swarmp2p.peer.hosting.ticket_store import TicketStore
from swarmp2p.project.fits.decisions import Decisions, NodeOperator, OpenQuestion
from swarmp2p.project.fits.next_fit import begin_next_fit_as_founder, finish_interrupted_move

NORTH, SOUTH, EAST, CONTRACT = (bytes([number]) * 20 for number in range(4))


@pytest.mark.parametrize(("choice", "lasts"), [("consent", False), ("without", True)])
def test_consent_covers_one_swarm_and_its_partners(choice, lasts, tmp_path):
    decisions = Decisions(tmp_path, CONTRACT)
    decisions.store_answer(OpenQuestion("code", [], [choice], [NORTH.hex(), SOUTH.hex()]), choice)
    assert decisions.list_answers({NORTH, SOUTH}) == (Answer("code", choice),)
    assert bool(decisions.list_answers({NORTH, SOUTH, EAST})) == lasts
    assert Decisions(tmp_path, EAST).list_answers({NORTH, SOUTH}) == ()


def test_a_node_stops_waiting_with_its_swarm_and_prints_no_control_characters(tmp_path):
    printed = []
    decisions = Decisions(tmp_path, CONTRACT)
    operator = NodeOperator(decisions, lambda: {NORTH}, lambda: True, printed.append)
    assert not operator.wait_for_answer(Question("A risk.\x1b[2J", ("A group.",), ("consent", "stay_out")))
    assert "A group.\n  A risk.?[2J" in printed[0]
    question = decisions.read_question()
    assert [*map(question.parse_choice, ("y", "", "without", " Stay-out\n"))] == [None, None, None, "stay_out"]


def test_the_stored_decisions_and_the_number_of_fits_stay_readable():
    home = MASKED_ARCHIVES.with_name("table_fits")
    stored = json.loads((home / "decisions.json").read_text())
    (answer,) = Decisions(home, bytes.fromhex(stored["contract"])).list_answers(set())
    assert answer == Answer(stored["answers"][0]["code"], "without")
    assert count_earlier_fits(home) == 1


@pytest.fixture
def founder(tmp_path):
    return ProjectDir(unpack(MASKED_ARCHIVES / "6ea9773b.tar.xz", tmp_path).resolve() / "founder/heart")


def test_a_project_of_0_5_0_begins_its_next_fit_after_a_crash(founder, monkeypatch):
    home = founder / "me"
    before = TicketStore(home).all()
    assert not has_fixed_fit(TrainingScriptBundle.read(founder / "program").files)
    move = shutil.move

    def crash_at_record(source, destination):
        if source.name == "record":
            raise KeyboardInterrupt
        move(source, destination)

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "move", crash_at_record)
        with pytest.raises(KeyboardInterrupt):
            begin_next_fit_as_founder(founder, home, ["south"], has_stopped=False)
    finish_interrupted_move(founder)
    assert count_earlier_fits(home) == 1
    for name in ("swarm.toml", "me/record", "me/invitation.json"):
        assert ((founder / name).exists(), (founder / "fits/1" / name).exists()) == (False, True)
    assert not (founder / "fits/1/me/key").exists()
    for name, ticket in TicketStore(home).all().items():
        assert (ticket.secret, ticket.holder, ticket.used) == (before[name].secret, before[name].holder, False)
    assert has_fixed_fit(TrainingScriptBundle.read(founder / "program").files)


def test_repeating_the_command_resumes_a_later_fit(founder):
    (founder / "me/fits.json").write_text('{"version": 1, "count": 1}')
    assert "continues" in begin_next_fit_as_founder(founder, founder / "me", ["east", "south"], has_stopped=False)
    assert "fits/2" in begin_next_fit_as_founder(founder, founder / "me", ["east", "south"], has_stopped=True)


def test_a_site_with_studies_keeps_its_swarm(founder):
    (founder / "studies/first").mkdir(parents=True)
    with pytest.raises(ConfigError, match="has studies"):
        begin_next_fit_as_founder(founder, founder / "me", ["south"], has_stopped=True)
    assert (founder / "swarm.toml").exists()
