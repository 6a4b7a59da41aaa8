"""The swarm settings of a study, which a site parses and checks once. Its review and its runs use that one value."""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Self

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.control.terms.manifest_schema import (
    colluders_by_default,
    default_invite_signature_threshold,
    default_min_updates_to_merge,
    hides_only_sums,
)
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError, MessageRefused, SwarmError
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.codec_choice import leaves_codec_open
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.options import resolve_evaluation_disclosure
from swarmp2p.programs.study_parameters import VALIDATION_PARAMETER, expand_parameters
from swarmp2p.programs.table_program import UNMASKED_TABLE_HINT
from swarmp2p.sandbox.dry_run import placeholder_founder_address, strip_derived_manifest_fields
from swarmp2p.studies.documents import Study, is_reserved_study_name

MAX_MODEL_SIZE = 2**63


@dataclass(frozen=True)
class StudyTerms:
    """The draft manifests of a study's runs. They differ only in the settings that count members."""

    by_site_count: Mapping[int, Manifest]
    """One draft for each number of sites with which a run may train, in descending order."""

    @classmethod
    def parse(cls, study: Study) -> Self:
        """Check a proposal from any site, including this one.

        Raises:
            MessageRefused: If no site may approve the proposal.
        """
        planned = len(study.training_sites(0))
        try:
            full = planned_terms(study, planned)
            fewer = [count for count in range(planned - 1, planned // 2, -1) if str(count) in study.terms]
            drafts = {count: _derive_for_fewer_sites(full, planned_terms(study, count)) for count in fewer}
        except SwarmError as error:
            raise MessageRefused(f"The study's swarm settings are invalid: {error.args[0]}", error.hint) from None
        try:
            _check_plan(study, full)
        except ConfigError as error:
            raise MessageRefused(error.args[0], error.hint) from None
        return cls({planned: full, **drafts})

    @property
    def full(self) -> Manifest:
        """The settings of a run in which all planned sites train."""
        return self.by_site_count[max(self.by_site_count)]

    @property
    def weakest(self) -> Manifest:
        """The settings that tolerate the fewest colluding sites. A guarantee that they give holds in every run."""
        return min(self.by_site_count.values(), key=lambda terms: (terms.f, terms.min_updates))


def spell_planned_rule(rule: str) -> str:
    """Validate a draft's rule, and return its ID unless each run's initial model is to choose the codec."""
    rule_id = rule_from_draft(rule).id
    return rule if leaves_codec_open(rule) else rule_id


def planned_terms(study: Study, site_count: int) -> Manifest:
    """Parse the settings that a proposal states for `site_count` sites, without comparing them with the others."""
    terms = parse_manifest(study.terms[str(site_count)], f"the settings for {site_count} sites")
    forbidden = {
        "local settings": terms.settings != PeerSettings(),
        "a blockchain or a contract": terms.founded or terms.rpc or terms.chain_id,
        "bootstrap peers": terms.bootstrap,
        "signatures": terms.agreement,
        "rewards": terms.rewards is not None,
        "paths of files": terms.purpose_file is not None or terms.data_file is not None,
    }
    if found := [name for name, is_set in forbidden.items() if is_set]:
        raise ConfigError(f"They must not contain {found[0]}.")
    if not len(terms.founders) == terms.initial_members == site_count:
        raise ConfigError(f"The settings for {site_count} sites must have {site_count} founders and initial members.")
    return replace(
        strip_derived_manifest_fields(terms),
        founders=tuple(map(placeholder_founder_address, range(1, site_count + 1))),
        rule=spell_planned_rule(terms.rule),
        apply=parse_model_adoption_rule(terms.apply, complete=False).id,
    )


def _derive_for_fewer_sites(full: Manifest, proposed: Manifest) -> Manifest:
    """Derive the settings for as many sites as `proposed` has, and require the proposal to state exactly those.

    A threshold keeps its value. Only if it has the default for all sites may it take the default for fewer.
    """
    planned, count = full.initial_members, proposed.initial_members

    def derive(name: str, default_for_all: int, default_for_fewer: int) -> int:
        value: int = getattr(full, name)
        return default_for_fewer if value == default_for_all and value != getattr(proposed, name) else value

    f = derive("f", colluders_by_default(planned), colluders_by_default(count))
    k_invite = derive(
        "k_invite", default_invite_signature_threshold(planned, full.f), default_invite_signature_threshold(count, f)
    )
    min_updates = derive(
        "min_updates",
        default_min_updates_to_merge(planned, full.f, full.rule),
        default_min_updates_to_merge(count, f, full.rule),
    )
    derived = replace(
        full, founders=full.founders[:count], initial_members=count, f=f, k_invite=k_invite, min_updates=min_updates
    )
    if keys := [key.name for key in fields(Manifest) if getattr(derived, key.name) != getattr(proposed, key.name)]:
        raise ConfigError(f"The settings for {count} sites differ from those for all sites in {', '.join(keys)}.")
    return derived


def _check_plan(study: Study, terms: Manifest) -> None:
    if is_reserved_study_name(study.name):
        raise ConfigError(f"The name {study.name} is reserved.", "Choose another name for the study.")
    if study.max_model_size >= MAX_MODEL_SIZE:
        raise ConfigError("The study's `max_model_mb` is out of range.")
    expand_parameters({"runs": [run.params for run in study.runs]})
    resolve_evaluation_disclosure(terms, study.tell, study.lend)
    if len({run.held_out is None for run in study.runs}) > 1:
        raise ConfigError("Either all runs of a study hold out a site, or none does.")
    if study.runs[0].held_out and (terms.masked or terms.sums_only or study.tell is None):
        raise ConfigError(
            "`leave_one_out` discloses each site's own test result, and comparing the models trained with and "
            "without a site can reveal that site's update.",
            'Do not combine `leave_one_out` with secure aggregation, differential privacy or `share_results = "nothing"`.'
            + f" {UNMASKED_TABLE_HINT}" * hides_only_sums(terms.rule),
        )
    if study.validation_sites and (study.runs[0].held_out or terms.epsilon is not None or study.tell is None):
        raise ConfigError(
            "The `validation_sites` of a study disclose their exact test results for a model of all other sites.",
            'Do not combine them with `leave_one_out`, differential privacy or `share_results = "nothing"`.',
        )
    if study.validation_sites and any(VALIDATION_PARAMETER in run.params for run in study.runs):
        raise ConfigError(f"The parameter `{VALIDATION_PARAMETER}` is reserved.", "Rename it in study.toml.")
