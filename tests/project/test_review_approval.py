"""An approval covers exactly the bytes that were reviewed, for tickets and for program changes."""

import hashlib
import random
import shutil
from contextlib import contextmanager, nullcontext
from dataclasses import replace

import pytest

from swarmp2p import ConfigError
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import BUILTIN_SCRIPT, statistics_merge_rule
from swarmp2p.project import program_vote
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocumentChangedError, parse_approval_code
from swarmp2p.project.reviews.document import build_script_change_review
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from tests.project.inviter import Declined, approving, code_in, declining
from tests.project.program_versions_support import DOMAIN, TALLY, A, B, C, change
from tests.project.review_approval_support import DICTIONARY, SECOND, TERMS, Member
from tests.statistics import programs

MARKER = "# nobody has read this line"


def random_edits(refusals):
    """Yield edits until six of them, with two refusals each, have passed the parsers and reached the review."""
    rng = random.Random(0)
    for kind in ("replace", "insert", "delete") * 10:
        if refusals.count(ReviewDocumentChangedError) < 12:
            yield kind, rng.randrange(2**16), rng.randrange(1, 128)


def edited(data, edit):
    """Replace, insert or delete one byte."""
    kind, position, value = edit
    position %= len(data)
    middle = {"replace": bytes([data[position] ^ value]), "insert": bytes([value, data[position]]), "delete": b""}[kind]
    return data[:position] + middle + data[position + 1 :]


@contextmanager
def restored(*folders):
    """Put folders back afterwards, so that each edit starts from the same state."""
    copies = [shutil.copytree(folder, folder.with_name(f"{folder.name}.copy")) for folder in folders]
    try:
        yield
    finally:
        for folder, copy in zip(folders, copies, strict=True):
            shutil.rmtree(folder)
            copy.rename(folder)


def append(path, line):
    path.write_text(f"{path.read_text()}{line}\n")


# ---- tickets


@pytest.fixture
def site(inviter, tmp_path):
    """The folder of a partner who has the review and has not approved it yet."""
    (inviter.folder / "program/data.toml").write_bytes(DICTIONARY)
    inviter.reopen()
    with pytest.raises(Declined):
        inviter.accept(tmp_path / "sued", declining())
    return tmp_path / "sued"


def change_script(inviter):
    append(inviter.folder / "program/train.py", MARKER)
    inviter.reopen()


@pytest.mark.integration
@pytest.mark.parametrize("target", ["train.py", "data.toml", "terms"])
@pytest.mark.enforces("Only an approved training script")
def test_no_changed_byte_of_a_ticket_is_approved(inviter, site, target):
    reviewed, refusals = (site / "REVIEW.md").read_bytes(), []

    def check(edit):
        with restored(site, inviter.folder / "program"):
            if target == "terms":
                inviter.alter = lambda offer: offer.update(terms=edited(offer["terms"].encode(), edit).decode())
            else:
                path = inviter.folder / "program" / target
                path.write_bytes(edited(path.read_bytes(), edit))
                inviter.reopen()
            for reviewer in (approving(), approving(code_in(site / "REVIEW.md"))):
                with pytest.raises(ConfigError) as refusal:
                    inviter.accept(site, reviewer)
                refusals.append(refusal.type)
            assert not inviter.has_agreement()
            assert (site / "REVIEW.md").read_bytes() == reviewed

    for edit in random_edits(refusals):
        check(edit)
    assert refusals.count(ReviewDocumentChangedError) >= 10, (
        "many edits have to be valid, or only the parsers were tested"
    )
    inviter.alter = lambda offer: None
    inviter.reopen()
    inviter.accept(site, approving(code_in(site / "REVIEW.md")))
    assert inviter.has_agreement()


@pytest.mark.integration
def test_the_code_is_the_hash_of_the_text_below_it(site):
    below = (site / "REVIEW.md").read_bytes().split(b"\n", 2)[2]
    assert code_in(site / "REVIEW.md") == parse_approval_code(hashlib.sha256(below).hexdigest()[:25])


@pytest.mark.integration
def test_yes_without_a_code_approves_an_unchanged_review(inviter, site):
    append(site / "REVIEW.md", "Signed by the data protection officer.")
    inviter.accept(site, approving())
    assert inviter.has_agreement()
    assert (site / "REVIEW.md").read_text().endswith("Signed by the data protection officer.\n")


@pytest.mark.integration
def test_a_change_shows_the_difference_and_needs_the_new_code(inviter, site):
    old, said = (site / "REVIEW.md").read_text(), []
    change_script(inviter)
    for _ in range(2):  # A script that retries must not get through.
        with pytest.raises(ReviewDocumentChangedError) as refusal:
            inviter.accept(site, approving(say=said.append))
        assert f"+{MARKER}" in said[-1]
    assert (site / "REVIEW.md").read_text() == old
    assert MARKER not in (site / "program/train.py").read_text()
    code = refusal.value.hint.split("--yes ")[1].partition("`")[0]
    assert MARKER in (site / "reviews" / code / "program/train.py").read_text()

    inviter.accept(site, approving(code))
    assert code_in(site / "REVIEW.md") == code
    assert MARKER in (site / "program/train.py").read_text()
    assert old in [path.read_text() for path in site.glob("reviews/*/REVIEW.md")]


@pytest.mark.integration
def test_interactive_accept_fails_once_after_a_change_and_then_prompts(inviter, site):
    change_script(inviter)
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site)
    assert inviter.asked == []
    inviter.accept(site)
    assert code_in(site / "REVIEW.md") in inviter.asked[0]


@pytest.mark.integration
def test_going_back_to_an_earlier_script_is_a_change_too(inviter, site):
    original = (inviter.folder / "program/train.py").read_text()
    change_script(inviter)
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site, approving())
    (inviter.folder / "program/train.py").write_text(original)
    inviter.reopen()
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site, approving())


@pytest.mark.integration
@pytest.mark.parametrize("field", [{"days": 366.0}, {"max_weight": 1001}, {"you": "nord"}])
def test_the_membership_is_part_of_the_review(inviter, site, field):
    inviter.alter = lambda offer: offer.update(field)
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site, approving())


@pytest.mark.integration
@pytest.mark.parametrize("setting", [{"sandboxed": False}, {"listen": ("0.0.0.0:4002",)}])
def test_the_sites_settings_are_part_of_the_review(inviter, site, setting):
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site, approving(), **setting)


@pytest.mark.integration
def test_linking_data_keeps_yes_working_but_changes_the_code(inviter, site, tmp_path):
    code = code_in(site / "REVIEW.md")
    (tmp_path / "patients.csv").write_text("sick\n")
    (site / "data/patients.csv").symlink_to(tmp_path / "patients.csv")
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site, approving(code))
    inviter.accept(site, approving())
    assert f"| `{tmp_path}/patients.csv` | read-only |" in (site / "REVIEW.md").read_text()


@pytest.mark.integration
def test_a_wrong_code_is_refused(inviter, site):
    with pytest.raises(ConfigError, match="does not match the review document"):
        inviter.accept(site, approving(parse_approval_code("0" * 25)))
    assert not inviter.has_agreement()


@pytest.mark.integration
def test_another_founder_may_arrive_but_not_be_replaced(inviter, tmp_path):
    tickets, site = TicketStore(inviter.home.path), tmp_path / "sued"
    for name, holder in (("nord", ""), ("west", Key.generate().address.hex())):
        tickets.put(IssuedInvitationTicket(name, 365.0, 1000, holder=holder))
    inviter.reopen(("sued", "nord", "west"))
    for name in ("nord", "nord"):
        with pytest.raises(Declined):
            inviter.accept(site, declining())
        tickets.put(replace(tickets.all()[name], holder=Key.generate().address.hex()))
    assert len([*site.glob("reviews/*/REVIEW.md")]) == 1
    assert "The inviter supplies each key that is not known yet" in (site / "REVIEW.md").read_text()
    tickets.put(replace(tickets.all()["west"], holder=Key.generate().address.hex()))
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site, declining())


@pytest.mark.integration
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_review_from_a_release_without_codes_counts(inviter, site, is_changed):
    shutil.rmtree(site / "reviews")
    (site / "me/reviews.json").unlink()
    old = (
        "# Review of the swarm heart\n\nWritten on 2026-01-01 for sued, who would be a member for 365 days, and count with"
        f" at most 1,000 samples.\n\nIt is confined.\n\nIts list of files is "
        f"{TrainingScriptBundle.read(site / 'program').cid}.\n"
    )
    (site / "REVIEW.md").write_text(old)
    if is_changed:
        inviter.alter = lambda offer: offer.update(terms=offer["terms"].replace("made-up data", "real data"))
    with pytest.raises(ReviewDocumentChangedError) if is_changed else nullcontext():
        inviter.accept(site, approving())
    assert inviter.has_agreement() != is_changed
    assert old in [path.read_text() for path in site.glob("reviews/*/REVIEW.md")]


# ---- program changes


@pytest.fixture
def member(tmp_path, monkeypatch):
    """A member who has the review of SECOND and has not approved it yet."""

    async def tally(_):
        return TALLY

    monkeypatch.setattr(program_vote.ScriptChangeVoteCommand, "_read_tally", tally)
    monkeypatch.setattr(program_vote, "require_runnable_script", lambda *_: None)  # interop/ runs scripts.
    member = Member(tmp_path / "member")
    member.receive(SECOND)
    with pytest.raises(Declined):
        member.accept(declining())
    return member


@pytest.mark.integration
@pytest.mark.parametrize("target", ["train.py", "data.toml", "terms", "deadline"])
@pytest.mark.enforces("Only an approved training script")
def test_no_changed_byte_of_a_program_change_is_approved(member, target):
    review = member.path / "REVIEW-change-1.md"
    reviewed, refusals = review.read_bytes(), []

    def check(edit):
        with restored(member.path):
            if target == "terms":
                member.terms = replace(TERMS, purpose=edited(TERMS.purpose.encode(), edit).decode())
            elif target == "deadline":
                paper = change(SECOND, 1)
                paper = replace(paper, body=replace(paper.body, deadline=paper.body.deadline ^ edit[2]))
                member.receive(SECOND, paper.signed(A, DOMAIN))
            else:
                member.receive(TrainingScriptBundle(SECOND.files | {target: edited(SECOND.files[target], edit)}))
            for reviewer in (approving(), approving(code_in(review))):
                with pytest.raises(ConfigError) as refusal:
                    member.accept(reviewer)
                refusals.append(refusal.type)
            assert (member.signed, member.programs.read_state().accepted) == ([], set())
            assert review.read_bytes() == reviewed

    for edit in random_edits(refusals):
        check(edit)
    assert refusals.count(ReviewDocumentChangedError) >= 10, (
        "many edits have to be valid, or only the parsers were tested"
    )
    member.terms = TERMS
    member.accept(approving())
    assert [body.files for body in member.signed] == [SECOND.digest]


@pytest.mark.enforces("Only an approved training script")
def test_a_later_number_does_not_bypass_the_review(member):
    other = TrainingScriptBundle(SECOND.files | {"train.py": b"send()\n"})
    member.receive(other, change(other, 2, A))
    with pytest.raises(ReviewDocumentChangedError):
        member.accept(approving())
    assert member.signed == []


@pytest.mark.parametrize("with_code", [False, True])
def test_among_several_changes_only_the_reviewed_one_is_signed(member, with_code):
    other = TrainingScriptBundle(SECOND.files | {"train.py": b"send()\n"})
    member.receive(other, change(other, 2, C), alone=False)
    member.accept(approving(code_in(member.path / "REVIEW-change-1.md") if with_code else None))
    assert [body.files for body in member.signed] == [SECOND.digest]


def test_the_next_change_after_an_approval_starts_afresh(member):
    member.accept(approving())
    third, asked = TrainingScriptBundle(SECOND.files | {"train.py": b"rate = 0.2\n"}), []
    member.receive(third, change(third, 2, A))
    member.accept(ApprovalPrompter(print, asked.append))
    assert code_in(member.path / "REVIEW-change-2.md") in asked[0]


@pytest.mark.integration
def test_a_changed_purpose_document_appears_in_the_difference(inviter, tmp_path):
    draft, site, said = inviter.folder / "draft.toml", tmp_path / "sued", []
    draft.write_text(draft.read_text().replace('purpose = "Trying', 'purpose_file = "purpose.md"\n# "Trying'))

    def propose(text):
        for folder in (inviter.folder.path, inviter.home.path):
            (folder / "purpose.md").write_text(text)
        inviter.reopen()

    propose("No commercial use.\n")
    with pytest.raises(Declined):
        inviter.accept(site, declining())
    propose("Commercial use is allowed.\n")
    with pytest.raises(ReviewDocumentChangedError):
        inviter.accept(site, approving(say=said.append))
    assert "\n-No commercial use.\n+Commercial use is allowed.\n" in said[-1]
    assert (site / "purpose.md").read_text() == "No commercial use.\n"
    inviter.accept(site)
    assert {(folder / "purpose.md").read_text() for folder in (site, site / "me")} == {"Commercial use is allowed.\n"}


def test_a_change_of_built_in_analyses_states_what_it_discloses(tmp_path):
    files = {"train.py": BUILTIN_SCRIPT, "data.toml": programs.DICTIONARY, "analysis.toml": programs.REGRESSION}
    old = TrainingScriptBundle({name: text.encode() for name, text in files.items()})
    founders = (A.address, B.address, C.address)
    terms = replace(TERMS, founders=founders, initial_members=3, min_updates=3, rule=statistics_merge_rule(3))

    def review_of(name, addition):
        new = TrainingScriptBundle(old.files | {name: old.files[name] + addition})
        runner = TrainingScriptRunner(ProjectDir(tmp_path), tmp_path / "me", False)
        return build_script_change_review(runner, terms, change(new, 1, A), new, old).text

    assert "Site effects reveal this site's own sums" in review_of("analysis.toml", b"site_effects = true\n")
    assert "replaces the built-in analyses with code of the proposer" in review_of("train.py", b"print()\n")
