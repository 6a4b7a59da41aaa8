"""Cox's partial likelihood and its derivatives, from sums over the cases that leave at each time.

With z a case's columns and r = exp(z b) its risk, these are sums of r, r z and r z z'. They add up over sites (C.-L. Lu et
al., "WebDISCO: a web service for distributed Cox model learning without patient-level data sharing", 2015).
"""

from dataclasses import dataclass

import numpy as np

from swarmp2p.adapters.survival.cases import Cases, from_the_end
from swarmp2p.adapters.survival.exact_sums import Numbers


@dataclass(frozen=True, slots=True, eq=False)
class Likelihood:
    """At some coefficients."""

    log: float
    gradient: Numbers
    information: Numbers


class RiskSets:
    """Those who are at risk at each time, as each event there sees them.

    Args:
        events: how many there are at each time.
        leaving: a row with the sums of r over the cases that leave at each time, then one of r z for each column.
        tied: the same over those with the event. By Efron's method the k-th of d events at a time, from 0 on, sees k / d of
            them gone. None: Breslow's, by which all see all.

    Attributes:
        hazard, relief: by time. A case's r z z' is in the information `hazard` times, and `relief` times less if it had the
            event.
    """

    def __init__(self, events: Numbers, leaving: Numbers, tied: Numbers | None) -> None:
        counts, at_risk = events.astype(np.int64), from_the_end(leaving)
        time = np.repeat(np.arange(len(counts)), counts)
        gone = (np.arange(len(time)) - (np.cumsum(counts) - counts)[time]) / counts[time]
        if tied is None:
            gone, tied = np.zeros_like(gone), np.zeros_like(leaving)
        seen = at_risk[:, time] - gone * tied[:, time]
        self.risks, self._means = seen[0], seen[1:] / seen[0]
        self.hazard = np.cumsum(np.bincount(time, 1 / self.risks, len(counts)))
        self.relief = np.bincount(time, gone / self.risks, len(counts))

    def likelihood(self, predicted: float, of_events: Numbers, squares: Numbers) -> Likelihood:
        """`predicted` and `of_events`: sums of log r and of z over all events. `squares`: of r z z', weighted as above."""
        log = predicted - float(np.log(self.risks).sum())
        return Likelihood(log, of_events - self._means.sum(axis=1), squares - self._means @ self._means.T)


def first_sums(cases: Cases, z: Numbers, risk: Numbers) -> Numbers:
    """Of r and r z by time, as `RiskSets` takes them."""
    return np.array([cases.by_time(risk), *(cases.by_time(risk * column) for column in z.T)])


def second_sums(cases: Cases, z: Numbers, risk: Numbers) -> Numbers:
    """Of r z z' by time: a row for each element of the upper triangle."""
    pairs = zip(*np.triu_indices(z.shape[1]), strict=True)
    return np.array([cases.by_time(risk * z[:, one] * z[:, other]) for one, other in pairs])


def symmetric(triangle: Numbers, columns: int) -> Numbers:
    """The matrix of which this is the upper triangle."""
    matrix, places = np.zeros((columns, columns)), np.triu_indices(columns)
    matrix[places] = matrix.T[places] = triangle
    return matrix


def of_one_site(cases: Cases, z: Numbers, coefficients: Numbers, *, efron: bool) -> Likelihood:
    """Where the cases are at hand, r z z' is not needed by time."""
    predicted = z @ coefficients
    predicted -= predicted.max()  # changes nothing, and keeps the risks finite
    risk = np.exp(predicted)
    tied = first_sums(cases, z, risk * cases.event) if efron else None
    sets = RiskSets(cases.by_time(cases.event), first_sums(cases, z, risk), tied)
    times = risk * (sets.hazard[cases.place] - cases.event * sets.relief[cases.place])
    return sets.likelihood(float(predicted[cases.event].sum()), z[cases.event].sum(axis=0), (z.T * times) @ z)


def cumulative_hazard(events: Numbers, leaving: Numbers) -> Numbers:
    """Breslow's estimate for a case whose risk is 1. `leaving`: sums of r."""
    return np.cumsum(np.divide(events, from_the_end(leaving), out=np.zeros(len(events)), where=events > 0))
