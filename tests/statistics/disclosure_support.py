"""An attempt to recover small counts from a report, and small studies on which to try it."""

from swarmp2p.statistics.report.report import render_report
from swarmp2p.statistics.report.text import format_results
from tests.statistics.reconstruction import Reconstruction
from tests.statistics.report_outputs import (
    assert_figures_follow_from_exports,
    assert_page_and_text_add_nothing,
    list_numbers_in_prose,
)


def recover(table, results, *, min_targets=11, redraw=False):
    files, text = render_report(results), format_results(results)
    assert_page_and_text_add_nothing(files, text)
    if redraw:
        assert_figures_follow_from_exports(files)
    # The prose may only state the settings, the confidence level and the fixed limits of warnings.
    settings = {len(results.site_names), results.min_count - 1, results.min_count, 0.5, 12}
    assert list_numbers_in_prose(files, text) <= {*map(str, {1, 10, 95, *settings})}
    reconstruction = Reconstruction(table, results, files)
    assert len(reconstruction.targets) >= min_targets
    return [*reconstruction.find_recovered()]


SMALL_STUDIES = {
    "logistic subgroup": ("logistic", {"rare_stage": 4}, ({"stage": 3}, 4)),
    "logistic missing values": ("logistic", {"rows": 54, "missing": 3}, ({"used": 0}, 3)),
    "poisson site": ("poisson", {"rows": 90, "rare_site": True}, ({"site": 2, "used": 1, "ill": 1}, 4)),
    "linear missing values": ("linear", {"rows": 34, "missing": 2, "outcome": "pressure"}, ({"used": 0}, 2)),
    "linear site": ("linear", {"rows": 90, "rare_site": True}, ({"site": 2, "used": 1, "ill": 1}, 4)),
}
"""The family, the options of the simulation, and a small count that unprotected intervals reveal."""
