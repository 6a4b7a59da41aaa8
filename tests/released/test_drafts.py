"""The drafts in the archives of earlier releases still describe the swarms that those releases founded from them."""

import tarfile
import tomllib
from pathlib import Path

import pytest

from swarmp2p.control.terms.draft import Draft, load_draft
from swarmp2p.control.terms.manifest_file import VERSION_MARKER_KEY, parse_manifest
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.codec_choice import codec_of_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.dry_run import load_project_draft_manifest

ARCHIVES = Path(__file__).parents[2] / "interop" / "released"

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def drafts(tmp_path_factory):
    folder = tmp_path_factory.mktemp("drafts")
    for path in ARCHIVES.rglob("*.tar.xz"):
        with tarfile.open(path) as archive:
            wanted = (
                each
                for each in archive
                if each.name.endswith(("draft.toml", "swarm.toml", "analysis.toml", "program/train.py"))
            )
            archive.extractall(folder / path.relative_to(ARCHIVES), wanted, filter="data")
    return sorted(folder.rglob("draft.toml"))


def test_no_released_key_is_taken_for_a_keyword(drafts):
    assert len(drafts) > 30
    for path in drafts:
        written = tomllib.loads(path.read_text())
        written.pop(VERSION_MARKER_KEY, None)
        written.setdefault("merge", {}).setdefault("rule", "weighted_mean")
        assert Draft.read(path).document() == {name: value for name, value in written.items() if value != {}}, path


def test_a_released_draft_gives_the_terms_of_its_swarm(drafts):
    founded = [path for path in drafts if path.with_name("swarm.toml").exists()]
    assert len(founded) > 25
    for path in founded:
        written = tomllib.loads(path.read_text())
        stored = parse_manifest(path.with_name("swarm.toml").read_text())
        if "founders" in written.get("members", {}):
            terms = load_draft(path)
        elif stored.program is None:
            terms = SwarmDraft({"draft": path, "members": stored.initial_members}).build(stored.founders[0])
        else:
            terms = load_project_draft_manifest(ProjectDir(path.parent), stored.founders, may_mask=False)
        # A codec without a version means the latest one.
        assert rule_from_draft(terms.rule).id.partition(";")[0] == stored.rule.partition(";")[0], path
        assert codec_of_rule(terms.rule) == codec_of_rule(stored.rule), path
        assert stored.apply == parse_model_adoption_rule(terms.apply, complete=False).id, path
        # A release may derive other timeouts, so only those that the draft states as numbers are compared.
        keys = [MANIFEST_SCHEMA["timing"][name] for name, value in written.get("timing", {}).items() if value != "auto"]
        keys += [key for name in ("members", "rounds", "metric", "privacy") for key in MANIFEST_SCHEMA[name].values()]
        keys.remove(MANIFEST_SCHEMA["metric"]["named_only"])  # A new swarm without a metric refuses bare numbers.
        for key in keys:
            assert key.value_in(terms) == key.value_in(stored), (path, key.field)
        assert (terms.name, terms.max_abs, terms.public) == (stored.name, stored.max_abs, stored.public), path
