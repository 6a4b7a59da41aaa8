"""The swarm settings and the site settings under which a site contributes to built-in analyses."""

from swarmp2p.common.file_names import DRAFT_MANIFEST_FILE
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.tabular.data_dictionary import (
    SiteSettings,
)
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION, statistics_merge_rule
from swarmp2p.statistics.analyses.settings import AnalysisSettings


def require_allowed_by_site(settings: AnalysisSettings, sites: int, own: SiteSettings) -> None:
    """Raise `ConfigError` if a site's `own.toml` rules out these analyses among `sites` sites."""
    if sites == 2 and not own.allows_two_sites:
        raise ConfigError(
            "This site refuses analyses of only two sites (`allow_two_sites = false` in own.toml), because "
            "each would learn the other's exact sums.",
            "The proposer must add a third site.",
        )
    survival = settings.survival
    if (
        survival
        and (survival.has_model or survival.models)
        and not survival.stratified
        and not own.allows_unstratified_cox
    ):
        raise ConfigError(
            "This site refuses Cox models that are not stratified (`allow_unstratified_cox = false` in "
            "own.toml), because their sums reveal individual rows.",
            "The proposer must remove `stratified = false` from analysis.toml.",
        )


def require_suitable_swarm_settings(terms: Manifest) -> None:
    """Raise `ConfigError` unless every round adds the sums of all founders, as privately as their number allows."""
    sites = len(terms.founders)
    rule, is_masked = statistics_merge_rule(sites), sites >= MIN_SITES_FOR_SECURE_AGGREGATION
    requirements = [
        (
            rule_from_draft(terms.rule).id == rule_from_draft(rule).id,
            "merge.rule",
            f'with {sites} sites need the aggregation rule "{rule}"' + ", which hides each site's sums" * is_masked,
        ),
        (
            terms.min_updates == sites,
            "rounds.min_updates",
            f"need all {sites} sites in every round, because the totals of two different sets of sites reveal one site",
        ),
        (terms.initial_members == sites, "members.initial", "are computed by exactly the swarm's founders"),
        (terms.f > 0 or not is_masked, "members.colluders", "must tolerate at least one dishonest site"),
        (
            parse_model_adoption_rule(terms.apply, complete=False).id == "replace/1",
            "merge.apply",
            "need the merged model unchanged",
        ),
        (terms.epsilon is None, "privacy.epsilon", "are exact, and do not support differential privacy"),
        (not terms.public, "model.public", "have exact small counts in their model, which must not be public"),
    ]
    for is_met, key, reason in requirements:
        if not is_met:
            raise ConfigError(
                f"Built-in analyses {reason}.", f"The proposer must remove `{key}` from {DRAFT_MANIFEST_FILE}."
            )
