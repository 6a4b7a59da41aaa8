"""The folders, keys and proposals of a small consortium."""

import time
from dataclasses import replace
from functools import cache

from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.sandbox.dry_run import placeholder_founder_address
from swarmp2p.studies.documents import Approval, PlannedRun, Study, parse_document, sign_document, site_id
from swarmp2p.studies.proposals.study_file import terms_text
from swarmp2p.studies.site import LocalApproval, Site
from swarmp2p.studies.state import StudyState
from swarmp2p.testing.local_swarm import local_draft

KEYS = {name: Key.from_seed(f"site {name}") for name in ("north", "south", "west", "east")}
IDS = {name: site_id(key.address) for name, key in KEYS.items()}
NAMES = "north", "south", "west"
STRANGER = Key.from_seed("stranger")
PROGRAM = TrainingScriptBundle({"train.py": b"print('hello')\n"})
MASKED = "weighted_mean/1;wire=masked"


@cache
def _first_swarm(names, port):
    keys = [KEYS[name] for name in names]
    manifest = local_draft(tuple(key.address for key in keys), len(keys), 5, (), k_invite=2)
    manifest = manifest.with_genesis(b"m" * 32, 1000, b"s" * 32)
    manifest = manifest_with_founder_signatures(manifest, [agree(manifest, key) for key in keys])
    rpc = (f"/ip4/127.0.0.1/tcp/{port}/p2p/{KEYS['north'].peer_id}",) if port else ()
    manifest = replace(manifest, rpc=rpc).with_contract(1, b"c" * 20)
    return manifest, render(manifest)


def make_sites(root, names=NAMES, port=None):
    """Create the sites' folders. With `port`, the first swarm's manifest has north's address, as after `accept`."""
    manifest, text = _first_swarm(tuple(names), port)
    for name in names:
        (root / name / "me").mkdir(parents=True, mode=0o700)
        (root / name / "data").mkdir()
        save_key(KEYS[name], root / name / "me" / "key")
        (root / name / "swarm.toml").write_text(text)
        with_names(names_file(root / name / "swarm.toml"), {IDS[name]: name for name in names})
    return {name: Site(root.resolve() / name, KEYS[name], manifest, manifest.digest.hex()) for name in names}


def settings(count, rounds=5, **changes):
    """Return the swarm settings for `count` sites as a proposal states them."""
    founders = tuple(map(placeholder_founder_address, range(1, count + 1)))
    return terms_text(local_draft(founders, count, rounds, (), **{"k_invite": 2, **changes}))


DEFAULT_TERMS = {str(count): settings(count) for count in (2, 3)}


def proposal(*names, nonce=0, runs=1, **changes):
    """Return a proposal, which `changes` may make invalid. `runs` is a number or the runs themselves."""
    study = Study(
        nonce=f"{nonce:032x}", name="cad", program=PROGRAM.digest.hex(), sites=tuple(IDS[name] for name in NAMES),
        dataset="default", tell="table", lend=False, continue_after=60, expires=int(time.time()) + 3600,
        terms=DEFAULT_TERMS, max_model_size=1000, runs=(PlannedRun(label="main"),),
    )  # fmt: skip
    runs = [PlannedRun(label=f"run-{index}") for index in range(runs)] if isinstance(runs, int) else runs
    return study.model_copy(update={"sites": tuple(IDS[name] for name in names or NAMES), "runs": (*runs,), **changes})


def signed(site, body, key=KEYS["south"], at=1):
    return sign_document(body, key, site.consortium, at)


def receive(store, plan, program=PROGRAM, at=1):
    """Store south's proposal with its script."""
    document = store.add(signed(store.site, plan, at=at))
    store.site.save_program(document.id, program)
    return StudyState(store, document)


def store_unchecked(site, body, key=KEYS["south"]):
    """Store a document as a release with fewer checks did, and return its ID."""
    document = parse_document(data := signed(site, body, key), site.consortium)
    (site.state_dir / "documents").mkdir(parents=True, exist_ok=True)
    (site.state_dir / "documents" / f"{document.id}.json").write_bytes(data)
    return document.id


def approve_at_all_sites(study, ledger=""):
    site = study.store.site
    site.save_approval(
        study.id, LocalApproval("code", str(site.dataset_path(study.plan.dataset).resolve()), ledger, True)
    )
    for name in (name for name in KEYS if IDS[name] in study.plan.sites):
        study.store.add(signed(site, Approval(study=study.id), KEYS[name]))
    return study
