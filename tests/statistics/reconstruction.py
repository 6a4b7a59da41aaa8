"""Checks whether the small counts of a report follow from its files, by integer programming.

The unknowns are the cells of several cross-tabulations of the rows, which must agree on their shared margins. Each
published count, percentage, rate and confidence interval of a model's performance constrains them. A small count is
recovered if it has the same value in every solution. This module shares no code with the suppression. It expects a binary
column `ill`, and a model whose outcome has no missing values. Any binary outcome must be that column.
"""

import itertools
import re
from collections import Counter
from dataclasses import replace

import numpy as np
import pandas as pd
from scipy.optimize import Bounds, LinearConstraint, milp
from scipy.sparse import coo_array

from tests.statistics.interval_inversion import (
    list_linear_rows,
    list_linear_sizes,
    list_logistic_sizes,
    list_poisson_events,
    list_runs,
)
from tests.statistics.report_outputs import read_tables

DECISIONS = {"true positives": (1, 1), "false positives": (0, 1), "false negatives": (1, 0), "true negatives": (0, 0)}


class Reconstruction:
    def __init__(self, table, results, files):
        """Set up the unknowns from the study's design. `table` and `results` only supply the design and the true counts."""
        self.tables, self.constraints, self.size, self.min_count = [], [], 0, results.min_count
        self.published, self.model, self.survival = (
            read_tables(files),
            results.regression,
            results.plan.settings.survival,
        )
        self.sites, self.targets, self.possible_counts = results.site_names, [], np.arange(1, len(table) + 1)
        self.columns = {column.definition.name: column for column in results.cohort.columns}
        if self.columns["ill"].edges:
            self.columns["ill"] = replace(self.columns["ill"], edges=(1.0,))
        self.levels = {"site": len(self.sites), "used": 2, "positive": 2, "held out positive": 2, "risk": 10}
        codes = pd.DataFrame({"site": table["site"]})
        for name, column in self.columns.items():
            self.levels[name] = (len(column.categories) or len(column.edges) + 1) + 1
            values = table[name].cat.codes if table[name].dtype == "category" else table[name]
            codes[name] = values.astype(int) if column.categories else np.searchsorted(column.edges, values, "right")
            codes.loc[table[name].isna(), name] = self.levels[name] - 1
        self.levels["ill"] = 2
        self.is_complete = table[[*results.plan.settings.regression.predictors]].notna().all(axis=1)
        self._declare_unknowns(results)
        self._list_targets(codes, results)
        self._read_cohort()
        self._read_regression()
        self._read_survival()

    def add_table(self, *names):
        shape = [self.levels[name] for name in names]
        new = (names, self.size + np.arange(np.prod(shape)).reshape(shape))
        self.size += new[1].size
        if self.tables:
            other = max(self.tables, key=lambda table: len({*table[0]} & {*names}))
            shared = [name for name in names if name in other[0]]
            for values in itertools.product(*(range(self.levels[name]) for name in shared)):
                where = dict(zip(shared, values, strict=True))
                self.require([(1, self.cells(where, new)), (-1, self.cells(where, other))], 0, 0)
        self.tables.append(new)

    def cells(self, where, table=None):
        names, indices = table or next(table for table in self.tables if {*where} <= {*table[0]})
        return indices[
            np.ix_(*(np.atleast_1d(where.get(name, np.arange(self.levels[name]))) for name in names))
        ].ravel()

    def require(self, terms, low, high):
        self.constraints.append((terms, low, high))

    def count(self, where, text):
        if match := re.fullmatch(r"(\d+)(?: \((\d+)%\))?", text):
            self.require([(1, self.cells(where))], int(match[1]), int(match[1]))
        else:
            assert text in ("*", "–"), text

    def rate(self, part, whole, text, tolerance):
        if text not in ("*", "–"):
            value = float(text.strip("≈").split()[0])
            self.require([(1, part), (-(value - tolerance) + 1e-9, whole)], 0, np.inf)
            self.require([(1, part), (-(value + tolerance) - 1e-9, whole)], -np.inf, 0)

    def choose(self, options, *quantities):
        """Require that the quantities lie in the ranges of one option. An option has a (low, high) for each quantity."""
        assert len(options), "No count gives the published intervals."
        chosen = self.size + np.arange(len(options))
        self.size += len(options)
        self.require([(1, chosen)], 1, 1)
        for cells, ranges in zip(quantities, zip(*options, strict=True), strict=True):
            for side, limits in enumerate(((0, np.inf), (-np.inf, 0))):
                bounds = [(-bound[side], [index]) for bound, index in zip(ranges, chosen, strict=True)]
                self.require([(1, cells), *bounds], *limits)

    def choose_count(self, counts, where):
        self.choose([[run] for run in list_runs(counts)], self.cells(where))

    def _declare_unknowns(self, results):
        self.add_table("site", "ill", "used")
        for name in sorted(self.columns.keys() - {"ill"}):
            self.add_table(name, "site", "ill", "used")
        predictors = results.plan.settings.regression.predictors
        for site, ill in itertools.product(range(len(self.sites)), (0, 1)):
            where = {"site": site, "ill": ill}
            gaps = [{name: self.levels[name] - 1} | where for name in predictors]
            self.require([(1, self.cells(gap | {"used": 1})) for gap in gaps], 0, 0)
            self.require([(-1, self.cells(where | {"used": 0})), *((1, self.cells(gap)) for gap in gaps)], 0, np.inf)
        self.add_table("ill", "used", "positive", "risk")
        for positive in (0, 1):
            self.count({"positive": positive, "risk": range(5 - 5 * positive, 10 - 5 * positive)}, "0")
        self.add_table("site", "ill", "used", "held out positive")
        for name in self.model.subgroups:
            self.add_table(name, "ill", "used", "positive")
            for category, ill, used in itertools.product(range(self.levels[name]), (0, 1), (0, 1)):
                where = {name: category, "ill": ill, "used": used}
                self.require([(1, self.cells(where, self.tables[-1])), (-1, self.cells(where))], 0, 0)
            for ill, positive in itertools.product((0, 1), repeat=2):
                where = {"ill": ill, "used": 1, "positive": positive}
                self.require([(1, self.cells(where, self.tables[-1])), (-1, self.cells(where))], 0, 0)
        if self.survival:
            self.levels["grid"] = round(self.survival.horizon)
            self.add_table(self.survival.groups, "event", "grid")
            for event in range(3):
                self.require(
                    [(1, self.cells({"event": event}, self.tables[-1])), (-1, self.cells({"event": event}))], 0, 0
                )
            for group in range(self.levels[self.survival.groups]):
                where = {self.survival.groups: group}
                self.require([(1, self.cells(where, self.tables[-1])), (-1, self.cells(where))], 0, 0)

    def _list_targets(self, codes, results):
        found = []
        for name, by in itertools.product(self.columns, ([], ["ill"], ["site"])):
            names = [*dict.fromkeys([name, *by])]
            found += [
                (dict(zip(names, key, strict=True)), n)
                for key, n in Counter(map(tuple, codes[names].values.tolist())).items()
            ]
        found.append(({"used": 0}, self.model.excluded_rows))
        parts = [({}, "positive", self.model.performance)]
        parts += [({"site": site}, "held out positive", part) for site, part in enumerate(self.model.held_out) if part]
        for name, groups in self.model.subgroups.items():
            parts += [
                ({name: self.columns[name].categories.index(key)}, "positive", part) for key, part in groups.items()
            ]
        for where, decision, part in parts:
            used = where | {"used": 1}
            found.append((used, part.size.rows))
            if self.model.outcome == "ill" and part.size.events is None:
                rows = codes[(codes[[*where]] == [*where.values()]).all(axis=1) & self.is_complete]
                found += [(used | {"ill": ill}, count) for ill, count in Counter(rows["ill"]).items()]
            elif self.model.outcome == "ill":
                found += [(used | {"ill": 1}, part.size.events), (used | {"ill": 0}, part.size.rows - part.size.events)]
            found += [
                (used | {"ill": i, decision: d}, n)
                for (i, d), n in zip(DECISIONS.values(), part.confusion or [0] * 4, strict=True)
            ]
        bins = self.model.performance.calibration
        for risk, (cases, events) in enumerate(zip(bins.cases, bins.events, strict=True) if bins else ()):
            found += [({"used": 1, "risk": risk, "ill": ill}, n) for ill, n in enumerate((cases - events, events))]
        for name, curve in results.survival.kaplan_meier.curves.items() if self.survival else ():
            group = {self.survival.groups: self.columns[self.survival.groups].categories.index(name)}
            for event, counts in enumerate((curve.censored, curve.events)):
                found += [
                    (group | {"event": event, "grid": round(t) - 1}, n)
                    for t, n in zip(curve.times, counts, strict=True)
                    if t
                ]
        self.targets = [(where, count) for where, count in found if 0 < count < self.min_count]

    def _parse_label(self, name, label):
        column, indices = self.columns[name], []
        for part in label.split(" or "):
            if part == "missing":
                indices.append(self.levels[name] - 1)
            elif column.categories:
                indices.append(column.categories.index(part))
            else:
                low, high = re.fullmatch(r"(?:any value)?≥?(-?[\d.]+)?(?: to )?(?:<(-?[\d.]+))?", part).groups()
                first = column.edges.index(float(low)) + 1 if low else 0
                indices += range(first, column.edges.index(float(high)) + 1 if high else len(column.edges) + 1)
        return indices

    def _read_cohort(self):
        for head, *rows in filter(None, map(self.published.get, ("cohort", "cohort_by_site"))):
            for index, title in enumerate(head[2:], 2):
                group = (
                    {}
                    if title == "all"
                    else {"site": self.sites.index(title)}
                    if title in self.sites
                    else {"ill": self._parse_label("ill", title[5:])}
                )
                for row in rows:
                    name, label, text = row[0], row[1], row[index]
                    if label.startswith(("mean", "median")):
                        assert not self.columns[name].has_few_values
                        if text != "*" and label.startswith("mean"):
                            observed = self.cells(group | {name: range(self.levels[name] - 1)})
                            self.require([(1, observed)], *((0, 0) if text == "–" else (self.min_count, np.inf)))
                    elif name == "rows":
                        self.count(group, text)
                    elif not (name == "ill" and "ill" in group):
                        where = group | {name: self._parse_label(name, label)}
                        self.count(where, text)
                        if percent := re.search(r"(\d+)%", text):
                            self.rate(self.cells(where), self.cells(group), str(int(percent[1]) / 100), 0.005)
        for name, label, text in self.published.get("histograms", [])[1:]:
            self.count({name: self._parse_label(name, label)}, text)

    def _read_metrics(self, where, decision, values, size):
        where = where | {"used": 1}
        self.count(where, values.get("rows", "*"))
        self.count(where | {"ill": 1}, values.get("events", "*"))
        self._read_intervals(where, values)
        for name, (ill, positive) in DECISIONS.items():
            self.count(where | {"ill": ill, decision: positive}, values.get(name, "*"))
        given = {"sensitivity": ("ill", 1), "specificity": ("ill", 0), "PPV": (decision, 1), "NPV": (decision, 0)}
        for name, (key, value) in given.items():
            text = values.get(name, "*")
            tolerance = _half_step(size.events if value else size.rows - size.events) if "≈" in text else 0.005
            self.rate(
                self.cells(where | {"ill": value, decision: value}), self.cells(where | {key: value}), text, tolerance
            )

    def _read_intervals(self, where, values):
        candidates = np.array([int(values["rows"])]) if values["rows"].isdigit() else self.possible_counts
        is_linear = self.model.family == "linear" and self.model.outcome == "ill"
        if (sizes := (list_linear_sizes if is_linear else list_logistic_sizes)(values, candidates)) is not None:
            options = [[(rows, rows), events] for rows, *events in sizes]
            self.choose(options, self.cells(where), self.cells(where | {"ill": 1}))
        elif self.model.outcome == "ill" and "(" in (ratio := values.get("observed/expected", "")):
            self.choose_count(list_poisson_events(ratio, self.possible_counts), where | {"ill": 1})

    def _read_regression(self):
        published, size = self.published, self.model.size
        if "regression_counts" not in published:
            return
        rows, excluded, events = [*published["regression_counts"][1], "*"][:3]
        if self.model.family == "linear":
            self.choose_count(
                list_linear_rows(published["regression_coefficients"][1:], self.possible_counts), {"used": 1}
            )
        self.count({"used": 0}, excluded)
        self._read_metrics(
            {}, "positive", dict(published.get("performance", [])) | {"rows": rows, "events": events}, size
        )
        for name, (head, *lines) in published.items():
            for line in lines if name.startswith(("subgroups", "leave_one")) else ():
                if head[0] == "site":
                    where, decision, part = (
                        {"site": self.sites.index(line[0])},
                        "held out positive",
                        self.model.held_out[self.sites.index(line[0])],
                    )
                else:
                    where, decision, part = (
                        {head[0]: self._parse_label(head[0], line[0])},
                        "positive",
                        self.model.subgroups[head[0]].get(line[0]),
                    )
                self._read_metrics(where, decision, dict(zip(head, line, strict=True)), part and part.size)
        for label, cases, positives, _, observed, *_ in published.get("calibration", [])[1:]:
            first, last = (round(10 * float(edge)) for edge in label.split(" to "))
            where = {"used": 1, "risk": range(first, last)}
            self.count(where, cases)
            self.count(where | {"ill": 1}, positives)
            tolerance = (
                _half_step(sum(self.model.performance.calibration.cases[first:last])) if cases == "*" else 0.0005
            )
            self.rate(self.cells(where | {"ill": 1}), self.cells(where), observed, tolerance)
        for index, point in enumerate(published.get("roc", [])[1:]):
            self.levels[f"above {index}"] = 2
            self.add_table("ill", "used", f"above {index}")
            for ill, (text, total) in enumerate(zip(point, (size.rows - size.events, size.events), strict=True)):
                where = {"ill": ill, "used": 1}
                self.rate(
                    self.cells(where | {f"above {index}": 1}),
                    self.cells(where),
                    text,
                    _half_step(total) if rows == "*" else 0.0005,
                )
        if "roc" in published and rows != "*":
            cuts = np.rint(np.array(published["roc"][1:], float) * [int(rows) - int(events), int(events)])
            steps = np.diff(cuts, axis=0)
            assert not ((steps > 0) & (steps < self.min_count)).any()

    def _read_survival(self):
        if not self.survival:
            return
        groups = self.survival.groups
        for name, rows, events, _ in self.published["survival_groups"][1:]:
            self.count({groups: self._parse_label(groups, name)}, rows)
            self.count({groups: self._parse_label(groups, name), "event": 1}, events)
        for name, label, at_risk, events, censored, _ in self.published.get("survival", [])[1:]:
            where, (start, end) = {groups: self._parse_label(groups, name)}, map(int, label.split(" to "))
            self.count(where | {"grid": range(start, self.levels["grid"])}, at_risk)
            self.count(where | {"grid": range(start, end), "event": 1}, events)
            self.count(where | {"grid": range(start, end), "event": 0}, censored)
        # The Cox model's only predictor is age.
        self.count({"age": self.levels["age"] - 1}, self.published.get("cox_counts", [[], "**"])[1][1])

    def _solve(self, objective, extra=()):
        constraints = [*self.constraints, *extra]
        entries = [
            (row, cell, weight)
            for row, (terms, _, _) in enumerate(constraints)
            for weight, cells in terms
            for cell in cells
        ]
        rows, columns, weights = zip(*entries, strict=True)
        indices = np.array([rows, columns], np.int32)  # The solver of SciPy 1.13 accepts no wider type.
        matrix = coo_array((np.array(weights, float), tuple(indices)), (len(constraints), self.size))
        limits = LinearConstraint(matrix, [low for _, low, _ in constraints], [high for *_, high in constraints])
        solution = milp(objective, constraints=limits, integrality=np.ones(self.size), bounds=Bounds(0, 1e6))
        assert solution.status in (0, 2), solution.message
        return None if solution.status else np.rint(solution.x)

    def find_recovered(self):
        """Yield the small counts that have their true value in every solution."""
        nothing, open_targets = np.zeros(self.size), [(where, self.cells(where), n) for where, n in self.targets]
        truth = [([(1, cells)], count, count) for _, cells, count in open_targets]
        assert self._solve(nothing, truth) is not None, "The true counts contradict the report."
        while open_targets:
            where, cells, count = open_targets.pop()
            for low, high in ((count + 1, np.inf), (0, count - 1)):
                if (solution := self._solve(nothing, [([(1, cells)], low, high)])) is not None:
                    open_targets = [target for target in open_targets if solution[target[1]].sum() == target[2]]
                    break
            else:
                yield where, count


def _half_step(denominator):
    """Return the rounding error of a rate marked with ≈. The check generously assumes that a reader knows the step."""
    return next((step for step in (0.01, 0.02, 0.05, 0.1, 0.2, 0.5) if step * denominator >= 3), 1) / 2


def solve_for_group_counts(files, family):
    """Return the events, and any non-events, of both values of a model's only predictor, or None if they are suppressed."""
    rows = [row[-3:-1] for row in read_tables(files)["regression_coefficients"][1:]]
    if "*" in rows[1]:
        return None
    (intercept, first), (slope, second) = np.array(rows, float)
    variances, odds = np.array([first**2, second**2 - first**2]), np.exp([intercept, intercept + slope])
    counts = [1 / variances] if family == "poisson" else [(1 + odds) / variances, (1 + 1 / odds) / variances]
    return np.rint(counts).T.tolist()


def solve_for_shared_rows(files, rows, first, second):
    """Return the possible numbers of rows in which both binary predictors of a linear model are 1, given their totals."""
    errors, possible = [row[-2] for row in read_tables(files)["regression_coefficients"][1:]], []
    for both in range(1, min(first, second)):
        if "*" not in errors:
            products = [[rows, first, second], [first, first, both], [second, both, second]]
            values, units = np.array(errors, float), np.sqrt(np.diag(np.linalg.inv(products)))
            rounding = 0.005 * 10 ** np.floor(np.log10(values))
            # No residual standard deviation gives all three standard errors.
            if ((values - rounding) / units).max() > ((values + rounding) / units).min():
                continue
        possible.append(both)
    return possible
