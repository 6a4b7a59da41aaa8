"""The manifest of an attempt's swarm, which every site derives by itself from the approved study."""

from dataclasses import replace
from functools import lru_cache

from multiformats import CID

from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.errors import MessageRefused
from swarmp2p.studies.documents import address_of
from swarmp2p.studies.state import Attempt

_MAX_TITLE_LENGTH = 47
"""The part of a swarm's name that is left for the study and the run. A name has at most 64 characters."""


def draft_for_attempt(attempt: Attempt, program: CID) -> Manifest:
    """Return the draft manifest of an attempt that all of its sites have joined."""
    study, start, keys = attempt.run.study.plan, attempt.start, attempt.keys
    terms = attempt.terms
    return replace(
        terms,
        name=f"{f'{study.name}-{attempt.run.plan.label}':.{_MAX_TITLE_LENGTH}}-{attempt.id[:16]}",
        founders=tuple(address_of(keys[site]) for site in start.sites),
        max_rounds=terms.max_rounds - start.rounds_done,
        program_folder=None,
        program=program,
    )


def deployed_manifest(attempt: Attempt) -> Manifest:
    """Return the manifest that an attempt's host has deployed, without any setting that the sites have not signed.

    Raises:
        SwarmError: If it is invalid, or was not signed by exactly the keys with which the sites joined.
    """
    deployment, keys = attempt.deployment, attempt.keys
    assert deployment is not None
    name = f"the manifest of {attempt.run.title}"
    manifest = _parse_deployment(deployment.body.manifest, name)
    if not manifest.founded or manifest.founders != tuple(
        address_of(keys.get(site, "")) for site in attempt.start.sites
    ):
        raise MessageRefused(
            f"The founder addresses in {name} do not match the keys with which the sites joined the run."
        )
    # A run has fixed members and a chain whose blocks are final, and trains only from models that it has recorded.
    own = attempt.run.study.store.site.first_swarm.settings
    settings = replace(own, sign_invitations=0, confirmations=0, speculative=False, keep_rounds=0)
    return replace(manifest, rpc=(), bootstrap=(), settings=settings, interval_seconds=attempt.terms.interval_seconds)


@lru_cache(maxsize=64)
def _parse_deployment(text: str, name: str) -> Manifest:
    require_all_founders_signed(manifest := parse_manifest(text, name), name)
    return manifest
