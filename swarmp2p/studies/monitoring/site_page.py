"""The dashboard's page about a site: its connections, its inbox, its queue and the results of its studies."""

import threading
from collections.abc import Iterator
from html import escape
from typing import Any

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.reporting.server import REPORTS_ROUTE, SWARM_PAGE_ROUTE
from swarmp2p.reporting.tables import DisplayTable, make_table, render_table_html
from swarmp2p.studies.monitoring.overview import build_overview
from swarmp2p.studies.proposals.program_kinds import kind_of
from swarmp2p.studies.results.comparison import compare_runs
from swarmp2p.studies.results.comparison_output import render_comparison_html
from swarmp2p.studies.results.run_results import RunResultReader
from swarmp2p.studies.results.statistics_reports import find_verified_model, render_study_report
from swarmp2p.studies.site import Site
from swarmp2p.studies.state import StudyState, list_studies
from swarmp2p.studies.store import DocumentStore


class SitePage:
    """A renderer of the page from the site's files alone, which several threads may call."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self._store, self._reader, self._lock = DocumentStore(site), RunResultReader(), threading.Lock()

    def render(self) -> str:
        """Return the current page as HTML."""
        with self._lock:
            self._store.refresh()
            overview = build_overview(self._store)
            sections = [*map(render_table_html, _overview_tables(overview))]
            for study in reversed(list_studies(self._store)):
                try:
                    if not study.missing_approvals and not study.rejection:
                        sections.append(self._render_results(study))
                except Exception as error:  # One study's problem must not hide the others.
                    overview["notices"].append(f"The results of the study {study.name} cannot be shown: {error}")
        stopped = [] if overview["serving"] else ["The service is not running. Start it with `swarmp2p serve`."]
        notices = "".join(f'<p class="notice">{_escape(text)}</p>' for text in [*stopped, *overview["notices"]])
        title = _escape(f"{overview['consortium']} at {overview['site']}")
        link = f'<a href="{SWARM_PAGE_ROUTE.lstrip("/")}">First swarm</a>' if self.site.has_first_swarm else ""
        return (
            '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
            '<meta name="viewport" content="width=device-width, initial-scale=1">'
            f'<title>{title}</title><link rel="icon" href="icon.svg" type="image/svg+xml">'
            '<link rel="stylesheet" href="style.css"><script type="module" src="refresh.js"></script></head><body>'
            f'<header><div><p class="kicker">Consortium</p><h1>{title}</h1></div>'
            f"{link}</header>"
            '<p id="trouble" class="notice" role="alert" hidden>The dashboard does not answer, so this page may be '
            f'out of date.</p><div id="content">{notices}<main>{"".join(sections)}</main></div>'
            "</body></html>\n"
        )

    def read_report_file(self, path: str) -> str | None:
        """Return the file `STUDY_ID/NAME` of a study's publishable report, or None if there is none."""
        study_id, _, name = path.partition("/")
        with self._lock:
            self._store.refresh()
            study = next((study for study in list_studies(self._store) if study.id == study_id), None)
            return render_study_report(study, self._reader).get(name) if study and _has_own_report(study) else None

    def _render_results(self, study: StudyState) -> str:
        if not _has_own_report(study):
            return render_comparison_html(compare_runs(study, self._reader))
        body = "This site has no verified result of the analyses yet."
        if find_verified_model(study, self._reader):
            body = f'<a href="{REPORTS_ROUTE[1:]}{escape(study.id)}/report.html">Open the report</a>'
        return f'<section class="card"><h2>Results of {_escape(study.name)}</h2><p>{body}</p></section>'


def _has_own_report(study: StudyState) -> bool:
    site = study.store.site
    return (
        site.program_file(study.id).exists() and kind_of(site.load_program(study.id, study.plan.program)).has_own_report
    )


def _escape(text: str) -> str:
    return escape(escape_to_single_line(text))


def _overview_tables(overview: dict[str, Any]) -> Iterator[DisplayTable]:
    studies = overview["studies"]
    sites = [
        [site["name"], _describe_connection(site, overview["serving"]), "yes" if site["open_port"] else "no"]
        for site in overview["sites"]
    ]
    yield make_table("Sites", "", ["site", "connection", "open port"], sites)
    inbox = [
        [study["name"], study["proposer"], str(len(study["runs"])), study["dataset"]]
        for study in studies
        if study["needs_review"]
    ]
    hint = "Read studies/NAME/REVIEW.md, and then run `swarmp2p study approve NAME` or `swarmp2p study decline NAME`."
    note = hint if inbox else "No proposal needs your review."
    yield make_table("Inbox", note, ["study", "proposer", "runs", "dataset"], inbox)
    queue = [
        [study["name"], run["label"], run["status"]]
        for study in studies
        for run in study["runs"]
        if run["status"] in ("starting", "running") or (run["status"], study["status"]) == ("queued", "active")
    ]
    yield make_table("Queue", "" if queue else "No run is in progress or waiting.", ["study", "run", "status"], queue)
    rows = [[study["name"], study["proposer"], ", ".join(study["sites"]), study["summary"]] for study in studies]
    note = "" if rows else "There are no studies yet. Create one with `swarmp2p study new NAME`."
    yield make_table("Studies", note, ["study", "proposer", "sites", "progress"], rows)


def _describe_connection(site: dict[str, Any], is_serving: bool) -> str:
    if site["connected"]:
        return "connected"
    return "unknown" if not is_serving else f"not connected: {site['error']}" if site["error"] else "not connected"
