"""The stored formats of releases, and the roster's rules for them."""

from dataclasses import replace
from pathlib import Path

from swarmp2p import load_merged_model
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Deletion, Entry, Release, Restoration, WeightLimit
from swarmp2p.control.terms.signing_rule import SigningRule
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.files.good_model import read_good_model
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.peer.hosting.grown_model import _find_vocabulary

HOME = Path(__file__).parents[2] / "interop/released/releases/1"
FOUNDER, COFOUNDER = Key.from_seed("founder"), Key.from_seed("cofounder")
CONTRACT, SOUTH = b"\xc2" * 20, b"\5" * 20
RELEASE = Release(5, "v1", CONTRACT, "ab" * 32, 100, "weighted_mean/1", 1, 1, 1, is_public=False)


def test_the_archived_home_gives_its_releases_and_rounds():
    def describe(which):
        model = load_merged_model(HOME, which)
        return model.release, model.round, model.training_round, model.weights["w"][0], model.classes

    assert describe("v2") == ("v2", 4, 14, 4, ["card", "loan"])
    assert describe("release")[:4] == ("v1", 2, 12, 2)  # A rollback has made it the newest.
    assert describe("latest")[:4] == (None, 6, 16, 6)
    assert read_good_model(HOME, CONTRACT)[1:] == (4, 0.9)
    assert _find_vocabulary(HOME, read_schema(list_saved_models(HOME, "latest")[0][1])) == [("cat", 1), ("the", 0)]


def test_the_archived_roster_keeps_its_meaning():
    file = RosterFile(HOME, FOUNDER.address)
    roster = file.verify([entry.to_json() for entry in file.current.entries.values()])
    assert ([*roster.releases], sorted(roster.all_releases)) == (["v1", "v2"], ["v0", "v1", "v2"])
    assert [each.key for each in roster.good_models(CONTRACT)] == [SOUTH]
    assert roster.growth_of(CONTRACT).needs_training
    assert (roster.unconfirmed_deletions(SOUTH), len(roster.unconfirmed_deletions(FOUNDER.address))) == ([], 1)
    assert roster.weight_limits == {SOUTH: 500}


def test_a_restored_founder_cannot_give_a_name_another_model():
    entries = [Entry.sign(fact, FOUNDER) for fact in (RELEASE, replace(RELEASE, id=9, digest="00" * 32))]
    assert Roster(entries).releases == Roster(entries[::-1]).releases == {"v1": RELEASE}


def test_no_decision_about_models_counts_without_the_quorum():
    rule = SigningRule((COFOUNDER.address,), 2)
    facts = [
        RELEASE,
        Restoration(6, CONTRACT, "return", 9, 2, 0, RELEASE.digest, 1, 1, "v1"),
        Deletion(7, "default", "c1" * 20),
        WeightLimit(8, SOUTH, 5),
    ]
    alone = Roster([Entry.sign(fact, FOUNDER) for fact in facts], rule=rule)
    both = alone.union(Roster([Entry.sign(fact, COFOUNDER, FOUNDER.address) for fact in facts], rule=rule))
    for roster, count in ((alone, 0), (both, 1)):
        assert [*map(len, (roster.releases, roster.orders, roster.deleted, roster.weight_limits))] == [count] * 4
