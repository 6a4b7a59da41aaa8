"""Proposals that aim at one patient of an honest site, and a search for that patient's marker in the totals."""

from contextlib import suppress

import numpy as np
import pandas as pd
from hypothesis import strategies as st

from swarmp2p.common.toml_output import toml_value
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import SiteSettings
from swarmp2p.statistics.analyses import cohort_quantiles
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.learner import StatisticsLearner
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.site_table import read_site_table
from swarmp2p.statistics.survival.partial_likelihood import symmetric_from_triangle
from tests.statistics.programs import merge

SECRET = 57.13579
ROWS_PER_SITE = 120
AGES = [*range(40, 52), 83]
LINEAR = '[regression]\nfamily = "linear"\n'
LOGISTIC = '[regression]\nfamily = "logistic"\npositive = ["yes"]\n'
GRID = "[survival]\ninterval = 1\nhorizon = 100\n"
COX = GRID + 'time = "days"\nevent = "died"\n'
COHORT = '[cohort]\ncolumns = ["marker"]\n'

FIELDS = {
    "codes": ('type = "boolean", codes = {{ {chosen} }}', "yes"),
    "near twin": ('type = "boolean", codes = {{ {twin} }}', "yes"),
    "categories": ('type = "string", categories = {all}', "83"),
    "otherValues": ('type = "string", categories = ["no", "yes"], otherValues = "yes", codes = {{ {rest} }}', "yes"),
    "otherValues missing": ('type = "boolean", otherValues = "missing", codes = {{ {halves} }}', "yes"),
    "missingValues": ('type = "boolean", missingValues = ["83"], codes = {{ {halves} }}', "yes"),
    "shared missingValues": ('type = "boolean", codes = {{ {halves} }}', "yes"),
}
"""Definitions of the column `age`, with the category that is meant for the patient."""
ANALYSES = {
    "by": COHORT + 'by = "age"',
    "outcome": 'outcome = "age"\npositive = ["CATEGORY"]\n' + COHORT,
    "predictors": 'outcome = "marker"\n' + LINEAR + 'predictors = ["age", "senior"]',
    "interaction": LOGISTIC + 'formula = "died ~ age * marker"',
    "cells": LINEAR + 'formula = "marker ~ age * elderly"',
    "positive": '[regression]\nfamily = "logistic"\npositive = ["CATEGORY"]\nformula = "age ~ marker"',
    "numeric": LINEAR + 'formula = "marker ~ dose"',
    "subgroups": LINEAR + 'formula = "marker ~ senior"\nsubgroups = ["age"]',
    "models": LINEAR + 'models.one = "marker ~ senior"\nmodels.two = "marker ~ age"',
    "cohort and model": COHORT + 'by = "senior"\n' + LOGISTIC + 'formula = "died ~ marker + age"',
    "site_effects": LINEAR + 'formula = "days ~ age * marker"\nsite_effects = true',
    "leave_one_site_out": LINEAR + 'formula = "marker ~ age"\nleave_one_site_out = true',
    "offset": COHORT + '[regression]\nfamily = "poisson"\nformula = "died ~ marker + offset(log(stay))"',
    "groups": GRID + 'time = "marker"\nevent = "died"\ngroups = "age"',
    "event_value": GRID + 'time = "marker"\nevent = "age"\nevent_value = "CATEGORY"',
    "Cox models": COX + 'formula = "marker"\nmodels.two = "marker * age"',
    "strata": COX + 'formula = "marker"\nmodels.two = "marker + strata(age)"',
    "repeated_patients": 'repeated_patients = "cluster"\n' + COHORT + LINEAR + 'formula = "marker ~ senior"',
}
OPTIONS = ["", "min_count = 3\n", "complete_cases = true\n", 'complete_cases = ["age"]\n']
PROPOSALS = st.fixed_dictionaries(
    {
        "field": st.sampled_from([*FIELDS]),
        "option": st.sampled_from(OPTIONS),
        "decoys": st.sampled_from([0, 1, 15]),
        "consents": st.sampled_from([True, True, False]),
        "sites": st.sampled_from([3, 2, 4]),
        "seed": st.integers(0, 1000),
    }
)


def write_dictionary(field, has_patients):
    def codes(rule, ages=AGES):
        return ", ".join(f'{age} = "{"yes" if rule(age) else "no"}"' for age in ages)

    age = FIELDS[field][0].format(
        chosen=codes(lambda age: age == 83),
        twin=codes(lambda age: 46 <= age < 83),
        rest=codes(lambda age: False, AGES[:-1]),
        halves=codes(lambda age: age % 2, AGES[:-1]),
        all=toml_value([*map(str, AGES)]),
    )
    fields = [f'name = "age", {age}', *(f'name = "{name}", type = "boolean"' for name in ("senior", "elderly", "died"))]
    fields += [f'name = "{name}"' for name in ("marker", "days", "dose", "stay")]
    top = 'patientId = "ward"\n' * has_patients + 'missingValues = ["83"]\n' * field.startswith("shared")
    return top + f"fields = [{', '.join(f'{{ {each} }}' for each in fields)}]"


def plant_patient(sites, decoys, seed):
    """Return the rows of all sites. The proposer is site 0, and has `decoys` rows that resemble the patient of site 1."""
    rng = np.random.default_rng(seed)
    rows = np.arange(sites * ROWS_PER_SITE)
    is_patient = rows == ROWS_PER_SITE + 1
    is_alike = is_patient | (rows < decoys)
    age = np.where(is_alike, 83, 40 + rows % 12)
    return pd.DataFrame(
        {
            "age": age,
            "senior": age >= 46,
            "elderly": age >= 49,
            "died": rng.random(len(rows)) < 0.5,
            "marker": np.where(is_patient, SECRET, rng.uniform(1, 50, len(rows))),
            "days": rng.uniform(1, 80, len(rows)),
            "dose": is_alike * 1,
            "stay": ~is_alike * 2,
            "ward": rows - is_patient,
        }
    )


def is_recovered(folder, key, field, option="", decoys=0, consents=True, sites=3, seed=0):
    """Run a proposal, and return whether a total or the difference of two gives the patient's marker."""
    analysis = option + ANALYSES[key].replace("CATEGORY", FIELDS[field][1])
    files = AnalysisFiles.parse(analysis, write_dictionary(field, "repeated" in key)).with_version()
    plant_patient(sites, decoys, seed).to_csv(folder / "table.csv", index=False)
    with_proposer = [0.0]
    without_proposer = [0.0]
    with suppress(ConfigError):  # A site may also refuse the whole proposal.
        table = read_site_table(folder / "table.csv", files.dictionary, SiteSettings())
        learners = [
            StatisticsLearner(files, SiteData(rows, index, 10, False, 1, consents), sites=sites, name="")
            for index, rows in table.groupby(table.index // ROWS_PER_SITE)
        ]
        form = learners[0]._format
        model = learners[0].get_weights()
        while not learners[0].finished:
            model = merge(learners, model)
            for section, progress in learners[0]._round.progress.items():
                if progress.state is not None and section != "gate":
                    totals = form.read_totals(model, section)
                    own = {name: form._total(learners[0].get_weights(), f"{section}.sums.{name}", 1) for name in totals}
                    others = {name: totals[name] - own[name] for name in totals}
                    for found, sums in (with_proposer, totals), (without_proposer, others):
                        for values in read_raw_sums(form.analyses[section], progress.state, sums):
                            found.extend(np.ravel(values))
    candidates = map(np.unique, (with_proposer, without_proposer))
    return any((np.abs(np.subtract.outer(each, each) - SECRET) < 1e-7).any() for each in candidates)


def read_raw_sums(analysis, state, totals):
    """Yield the sums in the columns' own units, as any participant can compute them."""
    if "zoom" in totals and state["step"] >= cohort_quantiles.ZOOM_ROUNDS:
        medians = [*map(cohort_quantiles.from_key, state["keys"][0, :, cohort_quantiles.MEDIAN])]
        yield totals["moments"][0, :, 0] + medians * totals["counts"][:, analysis._cells["marker"]].sum(axis=1)
    if "cox.moments" in totals:
        yield totals["cox.moments"][0]
    if "censored" in totals and analysis._settings.time == "marker":
        for curve in (*totals["events"], *totals["censored"]):
            yield SECRET * (curve.sum() == curve[int(SECRET)] == 1)
    if "derivatives" not in totals:
        return
    yield totals["moments"][0]
    scales = analysis._standardize(state["means"])
    if analysis._family == "linear":
        yield totals["performance"][:, :2] @ [scales.outcome_center, scales.outcome_scale]
    for derivatives in totals["derivatives"] if state["round"] == 1 else ():
        mean = state["means"][0, -1]
        gradient, triangle = np.split(derivatives, [len(scales.scale)])
        unscale = np.diag(scales.scale)
        unscale[:, 0] += scales.center
        products = unscale @ symmetric_from_triangle(triangle, len(gradient)) @ unscale.T
        products /= mean * (1 - mean) if analysis._family == "logistic" else 1
        yield products
        yield unscale @ gradient * scales.outcome_scale + mean * products[0]
