"""Earlier spellings work without a warning, mean the same, and appear only on the compatibility page."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from dataclasses import replace

import click
import pytest

import swarmp2p
from swarmp2p.cli import cli
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.aliases import FLAGS, KEYWORDS, NAMES
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.options import PeerOptions
from swarmp2p.studies.proposals.study_file import StudySettings
from tests.peer.virtual_swarm import draft_of
from tests.reader.blocks import ROOT

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning:tests")


@pytest.mark.parametrize("old", sorted(NAMES.keys() - {"save_first_model"}))  # That one would import PyTorch.
def test_an_old_export_is_the_new_object(old):
    new = getattr(swarmp2p, NAMES[old])
    assert getattr(swarmp2p, old) is new
    assert new.__name__ == NAMES[old]
    assert old in swarmp2p.__all__
    assert old not in dir(swarmp2p)


def test_old_keywords_and_attributes_mean_the_same():
    budget = swarmp2p.Budget("ward", noise=2, clip=3)
    assert budget == swarmp2p.PrivacyBudget("ward", noise_multiplier=2, max_grad_norm=3)
    assert replace(budget, noise=4).noise_multiplier == replace(budget, noise_multiplier=4).noise == 4
    assert swarmp2p.Cases(truth=[1, 0], probabilities=[0.9, 0.2]).truth.tolist() == [1, 0]
    settings = swarmp2p.Knobs(linger=1)
    assert replace(draft_of(), knobs=settings).settings is settings
    old = {"knobs": settings, "tell": "table", "lend": True, "own_model": "a", "visitors": 2}
    assert PeerOptions(learner=None, **old) == PeerOptions(learner=None, **{KEYWORDS[key]: old[key] for key in old})
    assert StudySettings(tell="numbers", lend=True) == StudySettings(share_results="numbers", share_local_model=True)
    with pytest.raises(swarmp2p.ConfigError, match="max_ipfs_peers"):
        asyncio.run(swarmp2p.SwarmPeer.open("swarm.toml", learner=None, visitors=-1).__aenter__())
    with pytest.raises(TypeError, match="noise_multiplier"):
        swarmp2p.Budget("ward", noise=2, noise_multiplier=3)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("weighted_mean;wire=int8", "fedavg; codec=int8"),
        ("weighted_mean/1;wire=masked", "fedavg/1;codec=masked"),
        ("fedavgm;wire=int4", "fedavgm;codec=int4"),
    ],
)
def test_both_spellings_of_a_rule_give_the_same_signed_terms(old, new):
    assert rule_from_draft(old).id == rule_from_draft(new).id
    first, second = (draft_of(rule=rule).with_genesis(bytes(32), 1000, bytes(32)) for rule in (old, new))
    assert first.digest == second.digest
    assert render(first) == render(second)


def test_old_flags_give_the_same_values_and_are_not_in_the_help():
    command = cli.get_command(click.Context(cli), "run")
    old = ["--tell", "table", "--no-lend", "--alone", "--patience", "7", "--visitors", "2", "--unconfined"]
    new = [FLAGS.get(word, word) for word in old]
    first, second = (command.make_context("run", words) for words in (old, new))
    assert first.params == second.params
    assert first.params["share_local_model"] is False
    assert not FLAGS.keys() & re.findall(r"--[\w-]+", command.get_help(first))


def test_only_the_compatibility_page_has_the_old_names():
    page = ROOT / "docs/reference/compatibility.md"
    assert [old for old in (*NAMES, *KEYWORDS, *FLAGS) if f"`{old}`" not in page.read_text()] == []
    names = "|".join(NAMES)
    old = re.compile(rf"({'|'.join(FLAGS)})(?![\w-])|swarmp2p(\.| import (\w+, )*)({names})\b|\b(knobs|tell|lend)=")
    folders = ROOT / "docs", ROOT / "examples", ROOT / "swarmp2p/project/templates"
    files = [path for folder in folders for path in folder.rglob("*") if path.suffix in (".py", ".md", ".toml")]
    assert [path for path in [ROOT / "README.md", *files] if old.search(path.read_text())] == [page]


def test_the_import_hook_works_from_a_zip_file(tmp_path):
    shutil.copytree(ROOT / "swarmp2p/core", tmp_path / "swarmp2p/core", ignore=shutil.ignore_patterns("*.pyc"))
    for name in ("__init__.py", "old_paths.py", "old_names.json"):
        shutil.copy(ROOT / "swarmp2p" / name, tmp_path / "swarmp2p")
    archive = shutil.make_archive(tmp_path / "app", "zip", tmp_path, "swarmp2p")
    code = "import swarmp2p, csv; assert not swarmp2p.old_paths.renamed_members.cache_info().misses; swarmp2p.Knobs"
    subprocess.run([sys.executable, "-SP", "-c", code], env=os.environ | {"PYTHONPATH": archive}, check=True)
