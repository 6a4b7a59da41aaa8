"""A site's stored decisions, and the move of one fit's files before the next."""

import json
import shutil
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pandas as pd
import pytest
import trio

from interop.compatibility.test_released_tables import unpack
from interop.released.make_table_project import MASKED_ARCHIVES
from swarmp2p import ConfigError, load_model
from swarmp2p.cli import run
from swarmp2p.cli.run_project import make_script_runner
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.ml.boosting.model import Stage
from swarmp2p.ml.disclosure.questions import Answer, Question
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.ticket_store import TicketStore
from swarmp2p.programs.earlier_fits import count_earlier_fits
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project import program_vote
from swarmp2p.project.default_script import is_default_script
from swarmp2p.project.fits import next_fit, progress
from swarmp2p.project.fits.decisions import Decisions, NodeOperator, OpenQuestion
from swarmp2p.project.fits.next_fit import begin_next_fit_as_founder, begin_next_fit_as_partner, finish_interrupted_move
from swarmp2p.project.founding.accept import _SwarmJoinSession, read_stored_invitation_ticket
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.project.table_changes import warn_if_table_changed
from swarmp2p.sandbox.script_data import find_project_table
from tests.cli.in_process import swarmp2p
from tests.cli.released_homes import extract

NORTH, SOUTH, EAST, CONTRACT = (bytes([number]) * 20 for number in range(4))


@pytest.mark.parametrize(("choice", "lasts"), [("consent", False), ("without", True)])
def test_consent_covers_one_swarm_and_its_partners(choice, lasts, tmp_path):
    decisions = Decisions(tmp_path, CONTRACT)
    decisions.store_answer(OpenQuestion("code", [], [choice], [NORTH.hex(), SOUTH.hex()]), choice)
    assert decisions.list_answers({NORTH, SOUTH}) == (Answer("code", choice),)
    assert bool(decisions.list_answers({NORTH, SOUTH, EAST})) == lasts
    assert Decisions(tmp_path, EAST).list_answers({NORTH, SOUTH}) == ()


def test_a_node_stops_waiting_with_its_swarm_and_prints_no_count_or_control_character(tmp_path):
    printed = []
    decisions = Decisions(tmp_path, CONTRACT)
    operator = NodeOperator(decisions, lambda: {NORTH}, lambda: True, printed.append)
    assert not operator.wait_for_answer(
        Question("A risk.\x1b[2J", ("3 patients in a group.",), ("consent", "stay_out"))
    )
    assert "A few patients in a group.\n  A risk.?[2J" in printed[0]
    question = decisions.read_question()
    assert "3 patients in a group." in question.describe(shows_counts=True)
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


@pytest.fixture
def current_founder(tmp_path):
    return ProjectDir(unpack(MASKED_ARCHIVES / "116b3d5b.tar.xz", tmp_path / "current").resolve() / "founder/heart")


def test_a_project_of_0_5_0_begins_its_next_fit_after_a_crash(founder, monkeypatch):
    home = founder / "me"
    before = TicketStore(home).all()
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


def test_repeating_the_command_resumes_a_later_fit(current_founder):
    founder = current_founder
    (founder / "me/fits.json").write_text('{"version": 1, "count": 1}')
    assert "continues" in begin_next_fit_as_founder(founder, founder / "me", ["east", "south"], has_stopped=False)
    assert "fits/2" in begin_next_fit_as_founder(founder, founder / "me", ["east", "south"], has_stopped=True)


def test_a_site_with_studies_keeps_its_swarm(founder):
    (founder / "studies/first").mkdir(parents=True)
    with pytest.raises(ConfigError, match="has studies"):
        begin_next_fit_as_founder(founder, founder / "me", ["south"], has_stopped=True)
    assert (founder / "swarm.toml").exists()


def test_an_earlier_fit_keeps_its_own_script(founder):
    approved = (founder / "program/data.toml").read_text()
    (founder / "program/data.toml").write_text(f"{approved}# Edited.\n")
    begin_next_fit_as_founder(founder, founder / "me", ["south"], has_stopped=True)
    assert (founder / "fits/1/program/data.toml").read_text() == approved
    assert "Edited" in (founder / "program/data.toml").read_text()


@pytest.fixture
def partner(founder):
    return ProjectDir(founder.path.parents[1] / "partner/heart")


@pytest.mark.parametrize("stage", [Stage.LINEAR, Stage.FINISHED])
@pytest.mark.integration
def test_a_site_that_runs_again_hears_of_the_next_fit(current_founder, stage, monkeypatch, capsys):
    partner = ProjectDir(current_founder.path.parents[1] / "partner/heart")
    monkeypatch.setattr(run, "run_peer_for_home", lambda *_: None)
    monkeypatch.setattr(progress, "read_saved_stage", lambda *_: stage)
    for site in (current_founder, partner):
        assert swarmp2p(site.path, "run", "--no-sandbox") == 0
        output = " ".join("".join(capsys.readouterr()).split())
        assert ("swarmp2p accept --again" in output) == (site is partner or stage is Stage.FINISHED)
        assert ("does not learn from new patients" in output) == (stage is Stage.FINISHED)


def test_a_changed_table_is_said_to_have_no_effect_on_the_fit(founder, caplog):
    program = TrainingScriptBundle.read(founder / "program")
    for has_trained in (False, True):
        warn_if_table_changed(founder, founder / "me", program, has_trained=has_trained)
    assert "has changed" not in caplog.text
    with find_project_table(founder).open("a") as table:
        table.write("\n")
    warn_if_table_changed(founder, founder / "me", program, has_trained=True)
    assert "does not learn" in caplog.text


def test_the_default_script_of_0_5_0_is_recognized(founder):
    assert is_default_script((founder / "program/train.py").read_bytes())


@pytest.mark.integration
@pytest.mark.parametrize(("yes", "code"), [(True, None), (True, "CODE"), (False, None)])
@pytest.mark.parametrize("change", ["nothing", "masks", "key", "script"])
def test_plain_yes_approves_only_the_terms_of_the_earlier_fit(partner, change, yes, code):
    terms = load_manifest(partner / "swarm.toml")
    names = dict(zip(terms.founders, ("north", "south", "east"), strict=True))
    next_fit._put_fit_aside(partner, Mock(path=partner / "me"))
    terms = replace(terms, genesis=bytes(32), size=terms.size + 8)
    if change == "masks":
        terms = replace(terms, rule="weighted_mean/1")
    elif change == "script":
        terms = replace(terms, program=TrainingScriptBundle({"train.py": b""}).cid)
    elif change == "key":
        terms = replace(terms, founders=(*terms.founders[:2], EAST))
        names[EAST] = "east"
    printed = []
    session = Mock(_folder=partner, _reviewer=ApprovalPrompter(printed.append, Mock(), yes, code))
    is_refused = change != "nothing" and yes and code is None
    with pytest.raises(ConfigError, match="--yes CODE") if is_refused else nullcontext():
        _SwarmJoinSession._present_changes_since_earlier_fit(
            session, Mock(terms=terms, names=names), Mock(code="CODE"), partner / "REVIEW.md"
        )
    assert bool(printed) == (change != "nothing")
    assert ("no secure aggregation" in "".join(printed)) == (change == "masks")
    assert ("east (new)" in "".join(printed)) == (change == "key")
    assert ("fits/1/program" in "".join(printed)) == (change == "script")


def test_an_unreachable_founder_has_not_refused(partner, monkeypatch):
    async def fail(_):
        raise PeerUnreachable("Could not reach the inviter.")

    monkeypatch.setattr(TicketClient, "step", fail)
    with pytest.raises(ConfigError, match="Could not reach") as raised:
        begin_next_fit_as_partner(partner, read_stored_invitation_ticket(partner.path))
    assert "does not offer" not in str(raised.value)


def test_a_ticket_of_a_later_fit_leads_to_the_command_that_uses_it(partner, capsys):
    stored = read_stored_invitation_ticket(partner.path)
    later = replace(stored, secret=bytes(len(stored.secret)))
    assert swarmp2p(partner.path, "accept", str(later)) == 0
    assert "accept --again" in capsys.readouterr().out
    assert read_stored_invitation_ticket(partner.path).secret == later.secret


def test_a_pending_fit_points_to_the_model_of_the_earlier_one(founder):
    next_fit._put_fit_aside(founder, Mock(path=founder / "me"))
    with pytest.raises(ConfigError, match="fits/1"):
        load_model(founder.path)


def test_staying_out_names_its_consequence():
    assert "not to rely on" in OpenQuestion("code", [], ["stay_out"], []).describe()


def test_a_data_frame_is_refused_with_a_hint(partner):
    with pytest.raises(ConfigError, match="to_csv"):
        load_model(partner.path, model=partner / "first_model.safetensors").predict(pd.DataFrame())


def test_every_way_to_change_the_analyses_leads_to_a_study(tmp_path, monkeypatch):
    def refuse(*_):
        raise ConfigError("The project is not ready for training.")

    site = ProjectDir(extract("statistics_projects", tmp_path).resolve() / "south/heart")
    terms = load_manifest(site / "swarm.toml")
    with (site / "program/analysis.toml").open("a") as file:
        file.write("# Edited.\n")
    monkeypatch.setattr(program_vote, "require_runnable_script", refuse)
    vote = program_vote.ScriptChangeVoteCommand(make_script_runner(site, site / "me", False, 1), terms, Mock(), Mock())
    for attempt in (
        lambda: begin_next_fit_as_founder(site, site / "me", [], has_stopped=True),
        lambda: TrainingScriptStore(site / "me").load_active(site, terms),
        lambda: trio.run(vote._propose, 1, True),
    ):
        with pytest.raises(ConfigError, match="swarmp2p study new NAME --statistics"):
            attempt()
