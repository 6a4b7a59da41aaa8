"""A study's editable files, `study.toml` and `draft.toml`, and their conversion to and from a proposal."""

import itertools
import json
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, date, datetime
from typing import Any, Literal

from pydantic import AliasChoices, Field, ValidationError

from swarmp2p.common.file_names import DRAFT_MANIFEST_FILE
from swarmp2p.common.files import read_toml
from swarmp2p.common.rule_spelling import DEFAULT_DRAFT_RULE
from swarmp2p.common.toml_output import format_toml, toml_value
from swarmp2p.control.terms.draft import warn_of_unused
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, WORK_WAIT_LIMIT, Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest, render
from swarmp2p.control.terms.manifest_schema import DEFAULT_TIMEOUTS, hides_only_sums
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.timeouts import DERIVED_TIMEOUTS, derive_timeouts
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.untrusted_toml import parse_untrusted_toml
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.codec_choice import codec_of_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.programs.default_masks import MIN_SITES_FOR_MASKS, has_default_masks, without_codec, without_masks
from swarmp2p.programs.program_kinds import kind_of
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_parameters import expand_parameters
from swarmp2p.programs.study_run import STUDY_FILE
from swarmp2p.programs.table_program import UNMASKED_TABLE_HINT
from swarmp2p.sandbox.dry_run import (
    load_project_draft_manifest,
    placeholder_founder_address,
    read_project_draft,
    render_manifest_toml_for_script,
    strip_derived_manifest_fields,
    warn_of_replaced_settings,
)
from swarmp2p.studies.chain.choice import share_a_chain
from swarmp2p.studies.documents import (
    MAX_RUNS,
    NAME_PATTERN,
    Name,
    PlannedRun,
    SiteId,
    StrictModel,
    Study,
    describe_validation_error,
)
from swarmp2p.studies.site import DEFAULT_DATASET
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.terms import spell_planned_rule

ALL_SITES = "all"
MODEL_SIZE_ALLOWANCE = 4
"""The default limit on a run's model, as a multiple of the first run's. Some aggregation rules triple a model's size."""
_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": SECONDS_PER_DAY}
_DURATION_PATTERN = r"^[1-9][0-9]{0,7}[smhd]$"
_ESSENTIAL_DRAFT_KEYS = {"name", "purpose", "sync_interval", "max_rounds", "interval", "direction"}

_STUDY_FILE_TEMPLATE = """\
# The plan of this study. See docs/reference/studies.md for all keys.
sites = {sites}
dataset = {dataset}

# To start one run for each combination of values, add a grid. The training script reads them with swarmp2p.run_config().
# [grid]
# lr = [0.01, 0.03, 0.1]
# fold = [0, 1, 2, 3, 4]
"""


class Schedule(StrictModel):
    """The `[schedule]` table, which repeats all runs at a fixed interval."""

    every: str = Field(pattern=_DURATION_PATTERN)
    times: int = Field(ge=1, le=MAX_RUNS)
    start_from: Literal["previous", "scratch"] = "scratch"


class StudySettings(StrictModel):
    """The keys of `study.toml`, apart from `[grid]` and `[[runs]]`."""

    sites: tuple[str, ...] | Literal["all"] = "all"
    validation_sites: tuple[str, ...] = ()
    dataset: Name = DEFAULT_DATASET
    share_results: Literal["nothing", "numbers", "table", "exact"] = Field(
        "table", validation_alias=AliasChoices("share_results", "tell")
    )
    share_local_model: bool = Field(False, validation_alias=AliasChoices("share_local_model", "lend"))
    min_sites: int | None = Field(default=None, ge=2)
    continue_after: str = Field(default="15m", pattern=_DURATION_PATTERN)
    expires: date | None = None
    max_model_mb: int | None = Field(default=None, ge=1)
    leave_one_out: bool = False
    chain: Literal["embedded", "validators"] | None = None
    schedule: Schedule | None = None


DEFAULT_DAYS_AFTER_LAST_START = 90


def read_study_file(folder: ProjectDir) -> tuple[StudySettings, list[dict[str, Any]]]:
    """Read `study.toml`, and return its settings and the parameters of its runs. Raise `ConfigError` if it is invalid."""
    document = read_toml(folder / STUDY_FILE, f"a {STUDY_FILE}", "Create a study with `swarmp2p study new NAME`.")
    parameters = expand_parameters(document)
    try:
        settings = {key: value for key, value in document.items() if key not in ("grid", "runs")}
        return StudySettings.model_validate(settings), parameters
    except ValidationError as error:
        raise ConfigError(
            f"{folder / STUDY_FILE} is invalid: {describe_validation_error(error)}.",
            f'Use the keys {", ".join(StudySettings.model_fields)}, grid and runs, and write durations as in "15m" or "7d".',
        ) from None


def find_sites(store: DocumentStore, names: Sequence[str] | str) -> tuple[SiteId, ...]:
    """Convert site names or addresses to IDs. Raise `ConfigError` for an unknown name."""
    roster, display_names = store.roster.sites, store.names()
    known = {display_names[site].casefold(): site for site in roster} | {site: site for site in roster}
    if unknown := [name for name in ([] if names == ALL_SITES else names) if name.casefold() not in known]:
        raise ConfigError(
            f"The consortium has no site named {unknown[0]!r}.",
            f"Choose from: {', '.join(sorted(display_names[site] for site in roster))}.",
        )
    chosen = sorted(roster) if names == ALL_SITES else [known[name.casefold()] for name in names]
    return tuple(dict.fromkeys(chosen))


def resolve_sites(store: DocumentStore, names: Sequence[str] | str) -> tuple[SiteId, ...]:
    """Return the IDs of a study's sites, beginning with this site's."""
    sites = tuple(dict.fromkeys([store.site.id, *find_sites(store, names)]))
    if len(sites) < 2:
        raise ConfigError(
            "A study needs at least one site besides this one.",
            f"Add one to `sites` in {STUDY_FILE}."
            if len(find_sites(store, ALL_SITES)) > 1
            else "The consortium has no other site yet. `swarmp2p study` lists any admission that awaits approval.",
        )
    return sites


def build_study(store: DocumentStore, folder: ProjectDir, program: TrainingScriptBundle, model_size: int) -> Study:
    """Build a proposal from a study's directory. `model_size` is the size in bytes of the first run's model.

    Raises:
        ConfigError: If a file is invalid, or the settings contradict each other.
    """
    (settings, parameters), now = read_study_file(folder), int(time.time())
    validation_sites = find_sites(store, settings.validation_sites)
    sites = tuple(dict.fromkeys([*resolve_sites(store, settings.sites), *validation_sites]))
    training_count = len(sites) - (len(validation_sites) or settings.leave_one_out)
    if validation_sites and (training_count < 2 or settings.leave_one_out):
        raise ConfigError(
            "A study with `validation_sites` needs at least two other sites that train in every run.",
            f"Name fewer validation sites in {STUDY_FILE}, and do not set `leave_one_out`.",
        )
    if training_count < 2:
        raise ConfigError("`leave_one_out` needs at least three sites.", f"Add a site to `sites` in {STUDY_FILE}.")
    majority = max(2, training_count // 2 + 1)
    min_sites = settings.min_sites or kind_of(program.files).default_min_sites(training_count, majority)
    if not majority <= min_sites <= training_count:
        raise ConfigError(
            f"`min_sites` in {STUDY_FILE} must be a majority of the {training_count} sites that train in a run.",
            f"Choose a number from {majority} to {training_count}.",
        )
    warn_of_unproposed_settings(folder, training_count)
    may_mask = not explain_plain_study(
        holds_out_sites=settings.leave_one_out, shares_local_models=settings.share_local_model
    )
    if settings.min_sites is not None:  # A run must be able to continue with that number.
        with suppress(ConfigError):
            may_mask = may_mask and _load_terms(folder, min_sites).masked
    full = derive_timeouts(replace(_load_terms(folder, training_count, may_mask=may_mask), size=model_size))
    if min_sites < training_count and hides_only_sums(full.rule):
        raise ConfigError(
            "A table's masked sums need all sites, because the totals of two different sets of sites reveal one site.",
            f"Remove `min_sites` from {STUDY_FILE}. {UNMASKED_TABLE_HINT}",
        )
    timing = {name: getattr(full, name) for name in DERIVED_TIMEOUTS}
    terms = {str(training_count): terms_text(full)}
    for count in range(min_sites, training_count):
        with suppress(ConfigError):  # Secure aggregation and some aggregation rules need more sites.
            fewer = _load_terms(folder, count, may_mask=full.masked)
            if fewer.masked == full.masked:
                terms[str(count)] = terms_text(replace(fewer, **timing))
    tell = None if settings.share_results == "nothing" else settings.share_results
    runs = _plan_runs(settings, parameters, {site: store.names()[site] for site in sites}, now)
    last_start = max(now, runs[-1].not_before)
    expires = last_start + DEFAULT_DAYS_AFTER_LAST_START * SECONDS_PER_DAY
    if settings.expires is not None:
        expires = int(datetime.combine(settings.expires, datetime.max.time(), UTC).timestamp())
    if expires < last_start:
        raise ConfigError(f"`expires` in {STUDY_FILE} is before the last run's start.", "Choose a later date.")
    uses_shared_chain = kind_of(program.files).prefers_shared_chain and share_a_chain(store, sites)
    chain = settings.chain or ("validators" if uses_shared_chain else "embedded")
    try:
        return Study(
            nonce=secrets.token_hex(16), name=folder.path.name, program=program.digest.hex(), sites=sites,
            dataset=settings.dataset, tell=tell, lend=settings.share_local_model, terms=terms, expires=expires,
            chain=chain,
            continue_after=_to_seconds(settings.continue_after), runs=runs, validation_sites=validation_sites,
            max_model_size=10**6 * (settings.max_model_mb or MODEL_SIZE_ALLOWANCE * model_size // 10**6 + 1),
        )  # fmt: skip
    except ValidationError as error:
        raise ConfigError(
            f"The study is invalid: {describe_validation_error(error)}.", f"Correct {STUDY_FILE}."
        ) from None


def explain_plain_study(*, holds_out_sites: bool, shares_local_models: bool) -> str:
    """Return a sentence on why a study's plan rules out the default masks, or "" if it does not."""
    if holds_out_sites:
        return "The study compares models with and without each site, which can reveal that site's update anyway."
    if shares_local_models:
        return "The study shares each site's last update for evaluation."
    return ""


def _to_seconds(duration: str) -> int:
    return int(duration[:-1]) * _SECONDS_PER_UNIT[duration[-1]]


def _load_terms(folder: ProjectDir, site_count: int, *, may_mask: bool = True) -> Manifest:
    founders = [*map(placeholder_founder_address, range(1, site_count + 1))]
    draft = load_project_draft_manifest(folder, founders, may_mask=may_mask)
    rule = rule_from_draft(draft.rule)
    unsupported = {
        "[rewards]": draft.rewards is not None,
        "`purpose_file`": draft.purpose_file is not None,
        "`initial` under [members]": draft.initial_members != site_count,
    }
    if keys := [key for key, is_used in unsupported.items() if is_used]:
        raise ConfigError(f"A study does not support {keys[0]}.", f"Remove it from {DRAFT_MANIFEST_FILE}.")
    if draft.min_updates < rule.min_updates:
        raise ConfigError(
            f"The aggregation rule {rule.id} needs at least {rule.min_updates} updates per round.",
            f"Raise `min_updates` under [rounds] in {DRAFT_MANIFEST_FILE}, or choose another rule.",
        )
    return replace(
        draft, rule=spell_planned_rule(draft.rule), apply=parse_model_adoption_rule(draft.apply, complete=False).id
    )


def warn_of_unproposed_settings(folder: ProjectDir, site_count: int) -> None:
    """Name the settings in a study's draft that do not become a part of its proposal."""
    draft = read_project_draft(folder, site_count)
    warn_of_replaced_settings(draft)
    unused = draft.labels("rpc", "network.*", "local.*")
    warn_of_unused(unused, "A study uses each site's own connections, and the [local] section of its swarm.toml")


def proposed_terms_text(folder: ProjectDir, site_count: int) -> str:
    """Return the swarm settings that a proposal from the directory `folder` would have for `site_count` sites."""
    return terms_text(_load_terms(folder, site_count))


def terms_text(terms: Manifest) -> str:
    """Render the settings with all defaults, which may differ between releases, but without comments or local settings."""
    text = render_manifest_toml_for_script(replace(terms, settings=PeerSettings()))
    sections = parse_untrusted_toml(text)
    sections["rounds"]["min_updates"] = terms.min_updates
    return format_toml({key: value for key, value in sections.items() if key != "local"})


def _plan_runs(
    settings: StudySettings, parameters: list[dict[str, Any]], names: Mapping[SiteId, str], now: int
) -> tuple[PlannedRun, ...]:
    schedule = settings.schedule
    held_out: Sequence[SiteId | None] = [*names] if settings.leave_one_out else [None]
    per_time, times = len(parameters) * len(held_out), 1 if schedule is None else schedule.times
    if per_time * times > MAX_RUNS:
        raise ConfigError(
            f"{STUDY_FILE} describes {per_time * times:,} runs, but a study can have at most {MAX_RUNS}.",
            "Remove some values, or split the runs into several studies.",
        )
    runs, labels = list[PlannedRun](), set[str]()
    for index, (repetition, params, site) in enumerate(itertools.product(range(times), parameters, held_out)):
        parts = (
            params | ({} if site is None else {"without": names[site]}) | ({"time": repetition + 1} if schedule else {})
        )
        label = (
            re.sub(r"[^A-Za-z0-9_.=,+-]+", "_", ",".join(f"{key}={value}" for key, value in parts.items())) or "main"
        )
        if not re.fullmatch(NAME_PATTERN, label) or label.casefold() in labels:
            label = f"run-{index + 1}"
        labels.add(label.casefold())
        is_repeat = schedule is not None and repetition > 0
        runs.append(
            PlannedRun(
                label=label,
                params=params,
                held_out=site,
                not_before=now + repetition * _to_seconds(schedule.every) if schedule and is_repeat else 0,
                start_from=index - per_time if schedule and is_repeat and schedule.start_from == "previous" else None,
            )
        )
    return tuple(runs)


# Writing


def new_study_file_text(sites: Sequence[str] | str, dataset: str) -> str:
    """Return the `study.toml` of a new study."""
    return _STUDY_FILE_TEMPLATE.format(sites=toml_value(sites), dataset=toml_value(dataset))


def copied_study_file_text(
    text: str, sites: Sequence[str] | str, dataset: str, validation_sites: Sequence[str] = ()
) -> str:
    """Return a copy of a `study.toml` with the given sites and dataset, and without the original's expiry date."""
    document: dict[str, Any] = parse_untrusted_toml(text) | {"sites": sites, "dataset": dataset}
    document.pop("expires", None)
    if validation_sites:
        document["validation_sites"] = validation_sites
    runs = "".join(f"\n[[runs]]\n{format_toml(params)}" for params in document.pop("runs", ()))
    if document.keys() == {"sites", "dataset"} and not runs:
        return new_study_file_text(sites, dataset)
    return f"{_STUDY_FILE_TEMPLATE.splitlines()[0]}\n{format_toml(document)}{runs}"


def received_study_file_text(study: Study, names: Mapping[SiteId, str]) -> str:
    """Return a `study.toml` with a received proposal's settings and parameters, but without its schedule."""
    settings = {
        "sites": [names[site] for site in study.sites],
        "dataset": study.dataset,
        "share_results": study.tell or "nothing",
        "share_local_model": study.lend,
        "continue_after": f"{study.continue_after}s",
        "leave_one_out": any(run.held_out for run in study.runs),
        "chain": study.chain,
    }
    if study.validation_sites:
        settings["validation_sites"] = [names[site] for site in study.validation_sites]
    min_sites = min(map(int, study.terms))
    follows_from_masks = min_sites == MIN_SITES_FOR_MASKS and parse_manifest(study.terms[str(min_sites)]).masked
    if 2 * (min_sites - 1) > len(study.training_sites(0)) and not follows_from_masks:
        settings["min_sites"] = min_sites
    parameters = {json.dumps(run.params): run.params for run in study.runs}.values()
    runs = "".join(f"\n[[runs]]\n{format_toml(params)}" for params in parameters if params)
    return f"# A summary of the proposal. Editing it does not change the study.\n{format_toml(settings)}{runs}"


def short_draft_text(terms: Manifest, name: str) -> str:
    """Return a `draft.toml` with the settings of `terms` that suit any number of sites and differ from the defaults."""
    if has_default_masks(terms):  # They follow from the number of sites.
        terms = without_masks(terms)
    elif codec_of_rule(terms.rule) == "int8":  # The model chooses it again, and stating it would rule out masks.
        name, separator, parameters = without_codec(terms.rule).partition(";")
        terms = replace(terms, rule=name.partition("/")[0] + separator + parameters)
    unfounded = replace(terms, name=name[:64], contract=b"", transaction=b"", chain_id=0, agreement=(), rewards=None)
    document = parse_untrusted_toml(
        render(replace(strip_derived_manifest_fields(unfounded), rpc=(), bootstrap=(), settings=PeerSettings()))
    )
    document.pop("local", None)
    document.get("chain", {}).pop("contracts", None)
    for key in ("initial", "invite_signatures"):
        document["members"].pop(key, None)
    if terms.wait_limit == WORK_WAIT_LIMIT or (terms.offline_grace and terms.grace == DEFAULT_TIMEOUTS["grace"]):
        for key in ("grace", "offline_grace", "wait_limit"):  # Nobody has chosen these, and a study may need others.
            document["timing"].pop(key, None)
    elif not terms.wait_limit:  # The stated `grace` says that.
        document["timing"].pop("wait_limit", None)
    if hides_only_sums(terms.rule):  # Both follow from the number of sites.
        document["merge"].pop("rule")
        document["rounds"].pop("min_updates", None)
    elif terms.rule == DEFAULT_DRAFT_RULE:  # Stating it would rule out the masks of a table's sums.
        document["merge"].pop("rule")
    expected = parse_manifest(format_toml(document))
    for table in (value for value in document.values() if isinstance(value, dict)):
        for key in [key for key in reversed(table) if key not in _ESSENTIAL_DRAFT_KEYS]:
            value = table.pop(key)
            with suppress(ConfigError):
                if parse_manifest(format_toml(document)) == expected:
                    continue
            table[key] = value
    del document["model"], document["program"], document["members"]["founders"]
    header = "# The settings of each run's swarm. See docs/reference/configuration.md for all keys.\n"
    return header + format_toml(document)
