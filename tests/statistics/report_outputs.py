"""Checks that the page, its figures and the terminal text reveal nothing beyond a report's CSV files."""

import csv
import html
import io
import itertools
import re

import numpy as np

from swarmp2p.reporting.tripod import TRIPOD_CREDIT


def read_tables(files):
    """Return the CSV files' cells, with hyphens for minus signs, as on the page."""
    return {
        name[:-4]: [[cell.replace("\N{MINUS SIGN}", "-") for cell in row] for row in csv.reader(io.StringIO(text))]
        for name, text in files.items()
        if name.endswith(".csv")
    }


def assert_page_and_text_add_nothing(files, text):
    """Check that the page's tables, the terminal's tables and the plotted coordinates only repeat the CSV files."""
    tables, page = read_tables(files), files["report.html"]
    displayed = re.findall(r'<table class="results" id="(\w+)">(.*?)</table>', page, re.DOTALL)
    assert len(displayed) == page.count("<table")
    for name, body in displayed:
        rows = [
            re.findall(r"<t[hd](?: [^>]*)?>(.*?)</t[hd]>", row) for row in re.findall(r"<tr.*?</tr>", body, re.DOTALL)
        ]
        assert [[html.unescape(re.sub("<.*?>", "", cell)) for cell in row] for row in rows] == tables[name]
    exported = [[*filter(None, row)] for table in tables.values() for row in table]
    assert all(re.split(r"  +", line.strip()) in exported for line in text.splitlines() if line.startswith("  "))
    for caption, body in re.findall(r'<figure role="img" aria-label="(.*?)">(.*?)</figure>', page, re.DOTALL):
        paths = [np.array(re.findall(r"[ML] (\S+) (\S+)", d), float) for d in re.findall(r'<path d="([^"C]*)"', body)]
        if "ROC" in caption:
            _assert_drawn(paths, [np.array(tables["roc"][1:], float)])
        elif "calibration" in caption:
            _assert_drawn(paths, [np.array([row[3:5] for row in tables["calibration"][1:]], float)])
        elif "distributions" in caption:
            columns = itertools.groupby(tables["histograms"][1:], lambda row: row[0])
            for svg, (_, rows) in zip(body.split("<svg")[1:], columns, strict=True):
                bars = re.findall(r'<path d="M (\S+) \S+\s+L (\S+) [^"]*"[^>]*#0072b2', svg)
                scale = np.diff(np.array(bars, float)).ravel() / [int(row[2]) for row in rows]
                assert np.allclose(scale, scale[0], rtol=1e-4)


def _assert_drawn(paths, curves):
    def fits(path, curve):
        designs = [np.c_[np.ones(len(curve)), curve[:, axis]] for axis in (0, 1)]
        return all(
            np.allclose(x @ np.linalg.lstsq(x, y, rcond=None)[0], y, atol=1e-3)
            for x, y in zip(designs, path.T, strict=True)
        )

    for curve in curves:
        assert any(len(path) == len(curve) and fits(path, curve) for path in paths)
    # Frames and legends have up to five vertices. A longer line must be a published curve.
    assert {len(path) for path in paths if len(path) > 5} <= {len(curve) for curve in curves}


def list_numbers_in_prose(files, text):
    """Return the numbers outside the tables and figures of the page and the terminal text, apart from names and credits."""
    page = re.sub(r"<(style|table|svg)\b.*?</\1>", " ", files["report.html"], flags=re.DOTALL)
    lines = [line for line in text.splitlines() if not line.startswith("  ")]
    descriptions = re.findall(r'aria-label="(.*?)"', page)
    prose = html.unescape(" ".join([re.sub(r"<.*?>", " ", page), *descriptions, *lines])).replace(TRIPOD_CREDIT, "")
    return {*re.findall(r"\d+(?:\.\d+)?", re.sub(r"swarmp2p \S+|site \d|\w+\.(csv|svg)", "", prose))}
