"""A search for leaks in the arrays that a site sends. It changes patients' values, and knows nothing of the site's checks."""

import re

import numpy as np

MINIMUM = 10
"""The documented number of patients on whom a value must depend."""
STEP = 1e-4
TRIALS = 10
MAX_RELATIVE_ERROR = 0.3


def find_leaks(send, secrets, counts, *, must_send=True):
    """Return a description of each leak.

    Args:
        send: A function from one secret per patient to the arrays by name that the site then sends.
        secrets: The secrets, which lie between -1.7 and 1.7.
        counts: A pattern for the names of the documented counts.
        must_send: Whether to fail if nothing depends on the secrets, so that the search would prove nothing.
    """
    sent = send(secrets)
    for name in (name for name in sent if re.search(counts, name)):
        assert (np.asarray(sent[name]) % 1 == 0).all(), f"{name} is not a count"
    names = np.repeat([*sent], [np.size(values) for values in sent.values()])
    is_count = np.array([bool(re.search(counts, name)) for name in names])

    def flatten(arrays):
        return np.concatenate([np.ravel(arrays[name]).astype(float) for name in sent])

    before = flatten(sent)
    is_searched = ~is_count & (flatten(send(secrets)) == before)  # Withheld sums are noise.

    def respond(shifts):
        change = flatten(send(secrets + STEP * shifts)) - before
        if change[is_count].any():  # A patient has crossed the edge of a bin.
            change = before - flatten(send(secrets - STEP * shifts))
        return change[is_searched] / STEP

    influence = np.array([*map(respond, np.eye(len(secrets)))]).T
    largest = np.abs(influence).max(axis=1, initial=0)
    varies = largest > 1e-4  # Anything less is lost in the rounding of some formats.
    assert varies.any() or not must_send
    patients = (np.abs(influence) > 1e-6 * largest[:, None]).sum(axis=1)
    leaks = [f"{name} depends on few patients" for name in sorted({*names[is_searched][varies & (patients < MINIMUM)]})]
    redrawn = np.random.default_rng(12345).uniform(-1.7, 1.7, (TRIALS, len(secrets))).round(2)
    changes = np.array([flatten(send(each)) - before for each in redrawn])[:, is_searched]
    recovered = recover_patients(influence[varies], changes[:, varies], redrawn - secrets) if varies.any() else []
    return leaks + [f"a linear combination gives patient {patient}" for patient in recovered]


def recover_patients(influence, changes, shifts):
    """Return the patients whose secret a fixed combination of the values still gives after all secrets were redrawn."""
    lengths = np.linalg.norm(influence, axis=1)
    spread = np.linalg.norm(shifts - shifts.mean(axis=0), axis=0)
    errors = []
    for cutoff in 0.1, 0.03, 0.01, 1e-3, 1e-5:
        combinations = np.linalg.pinv(influence / lengths[:, None], rcond=cutoff) / lengths
        misses = changes @ combinations.T - shifts
        errors.append(np.linalg.norm(misses - misses.mean(axis=0), axis=0) / spread)
    return np.flatnonzero(np.min(errors, axis=0) < MAX_RELATIVE_ERROR).tolist()
