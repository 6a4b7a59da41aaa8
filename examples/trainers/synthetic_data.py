"""Generation of non-IID synthetic data, in which each site sees some kinds of cases more often than others."""

from collections.abc import Callable, Hashable, Sequence
from random import Random

OVERSAMPLING_FACTOR = 3
"""The factor by which a site sees each of its own kinds more often than each of the other kinds."""


def generate_site_data[Kind, Case: Hashable](
    sites: Sequence[str],
    kinds: Sequence[Kind],
    make_case: Callable[[str, Kind, Random], Case],
    train_size: int,
    test_size: int,
    seed: int,
) -> dict[str, tuple[list[Case], list[Case]]]:
    """Generate each site's training cases and held-out cases from the same distribution, without duplicates.

    Args:
        sites: The names of the sites.
        kinds: The kinds of cases, which are assigned to the sites in turn as their frequent kinds.
        make_case: A function that generates a case for a site and a kind.
        train_size: The number of training cases per site.
        test_size: The number of held-out cases per site.
        seed: The seed of the random generator.
    """
    rng, site_data = Random(seed), {}
    seen: set[Case] = set()
    for site_index, site in enumerate(sites):
        weights = [
            OVERSAMPLING_FACTOR if kind_index % len(sites) == site_index else 1 for kind_index in range(len(kinds))
        ]
        cases: list[Case] = []
        while len(cases) < train_size + test_size:
            case = make_case(site, rng.choices(kinds, weights)[0], rng)
            if case not in seen:
                seen.add(case)
                cases.append(case)
        # Without shuffling, kinds with few distinct cases would be used up before the held-out cases.
        rng.shuffle(cases)
        site_data[site] = cases[:train_size], cases[train_size:]
    return site_data
