"""Drafting from columns whose numbers are codes, limits, dates or record numbers."""

import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from swarmp2p import ConfigError, read_table
from swarmp2p.tables.suspicious_numbers import find_missing_codes
from tests.tables.reader import SUFFIXES, draft_fields, read, save, values

ROWS = 300
WEIGHTS = np.random.default_rng(0).normal(80, 14, ROWS).round()


def draft(folder, **columns):
    rows = {name: np.resize(cells, ROWS) for name, cells in ({"weight": WEIGHTS} | columns | {"ill": [0, 1]}).items()}
    return draft_fields(save(pd.DataFrame(rows), folder / "t.csv"))


@pytest.mark.parametrize(
    ("real", "codes"),
    [
        (WEIGHTS, [999]),
        (WEIGHTS, [-99, 998, 999]),
        ([0, 1] * 20, [9]),
        ([1, 2, 3, 4] * 10, [8, 9] * 3),
        (range(40, 85), [99] * 5),
        (range(300), [-9] * 3),
        (range(100), [999]),
        ([*range(40, 90), 99], []),
        ([*range(10)] * 5, []),
        ([-1, 0, 1] * 20, []),
        ([-1, 1] * 20, []),
        ([0, 1, 2, 3] * 20 + [9], []),
        ([*range(50, 700, 7), 999], []),
        (range(50, 900, 7), [999] * 5),
    ],
)
def test_only_isolated_codes_count_as_missing(real, codes):
    assert find_missing_codes(np.array([*real, *codes, np.nan])) == sorted({*codes})


def test_the_founders_codes_are_decided_in_its_own_settings(tmp_path):
    fields, notes, frame = draft(tmp_path, race=[3, 1, 2, 4], weight=[*WEIGHTS[15:], *[999] * 15], smokes=[0, 1, 9])
    assert fields["race"]["categories"] == ["1", "2", "3", "4"]
    assert '{ name = "race" }' in notes
    assert (frame.weight.max(), frame.smokes.max()) == (999, 9)
    (tmp_path / "own.toml").write_text("\n".join(re.findall(r"\S+missing_values = .*?]", notes)))
    fields, notes, frame = draft_fields(tmp_path / "t.csv")
    assert (fields["smokes"], fields["weight"]) == ({"type": "boolean"}, {"unit": ""})
    assert frame.weight.mean() == pytest.approx(WEIGHTS[15:].mean())
    assert "999" not in notes


def test_the_founders_outlier_does_not_erase_a_partners_values(tmp_path):
    draft(tmp_path, nodes=[*[0, 0, 1, 2, 3, 4, 5] * 7, 8])
    partner = save(pd.DataFrame({"weight": 80, "nodes": range(16), "ill": 1}), tmp_path / "partner.csv")
    assert values(read_table(partner, tmp_path / "data.toml").nodes) == [*range(16)]


def test_a_site_can_overrule_a_shared_code_that_is_ordinary_there(tmp_path, caplog):
    field = '{ name = "a", missingValues = ["8"] }'
    assert values(read(tmp_path, "a\n7\n8\n10", field).a) == [7, None, 10]
    confirm, keep = re.findall(r"set (a.*?[]}])", caplog.text)
    caplog.clear()
    assert values(read(tmp_path, None, field, confirm).a) == [7, None, 10]
    assert values(read(tmp_path, None, field, keep).a) == [7, 8, 10]
    assert not caplog.messages


@pytest.mark.parametrize(
    ("cells", "outcome"),
    [
        ([*WEIGHTS, *[999] * 30], "refused"),
        ([*WEIGHTS, 999], "refused"),
        ([*WEIGHTS, *[-1] * 5], "refused"),
        ([0, 1] * 20 + [9], "refused"),
        ([*range(1, 7)] * 20 + [9] * 5, "refused"),
        ([*range(18, 92)] * 3 + [99] * 30, "refused"),
        ([*range(11)] * 20 + [77] * 10, "refused"),
        *(([*range(1, 7)] * 20 + [9] * count, "warned") for count in (1, 4)),
        ([70, 80, 999], "warned"),
        ([*range(50, 2000, 21), *[999] * 9], "warned"),
        ([*range(18, 99)] * 3 + [99] * 30, "warned"),
        ([0] * 50 + [1] * 20 + [2, 2, 3, 5, 9], "silent"),
        ([*range(90, 100)] * 9, "silent"),
        ([*range(40, 90), 99], "silent"),
        ([*range(50, 700, 7), 999], "silent"),
        ([0, 33, 66, 99] * 20, "silent"),
    ],
)
def test_a_code_is_refused_only_if_it_cannot_be_a_measurement(tmp_path, caplog, cells, outcome):
    content = "\n".join(map(str, ["a", *cells]))
    if outcome == "refused":
        with pytest.raises(ConfigError, match=r"a\.missing_values"):
            read(tmp_path, content, '{ name = "a" }')
    else:
        assert values(read(tmp_path, content, '{ name = "a" }').a) == cells
    assert ("a.missing_values" in caplog.text) == (outcome == "warned")


def test_groups_that_look_like_limits_stay_distinct(tmp_path):
    fields, _, _ = draft(tmp_path, gleason=["7", ">7", "<7"], crp=["<5", *range(5, 30)])
    assert fields["gleason"]["categories"] == ["<7", "7", ">7"]
    assert "categories" not in fields["crp"]


def test_doubtful_numbers_stay_measurements_and_get_the_line_that_changes_that(tmp_path):
    fields, notes, _ = draft(tmp_path, births=[0, 1, 2], lipase=[*range(50, 2000, 21), *[999] * 9])
    assert fields["births"] == fields["lipase"] == {"unit": ""}
    assert all(line in notes for line in ('categories = ["0", "1", "2"]', 'missing_values = ["999"]'))
    assert "weight" not in notes


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_codes_that_only_a_partner_uses_are_refused_until_it_decides(tmp_path, caplog, suffix):
    draft(tmp_path)
    partner = save(pd.DataFrame({"weight": [*WEIGHTS, -99, 999], "ill": 1}), tmp_path / f"partner.{suffix}")
    with pytest.raises(ConfigError, match="-99 or 999 looks like a code") as refusal:
        read_table(partner, tmp_path / "data.toml")
    confirm, keep = re.findall(r"set (weight.*?[]}])", str(refusal.value))
    for line, expected in ((confirm, [None, None]), (keep, [-99, 999])):
        (tmp_path / "own.toml").write_text(line)
        assert values(read_table(partner, tmp_path / "data.toml").weight) == [*WEIGHTS, *expected]
    assert not caplog.messages


def test_an_unusual_code_alone_is_kept_with_a_warning(tmp_path, caplog):
    assert read(tmp_path, "\n".join(map(str, ["a", *WEIGHTS, *[-4] * 4])), '{ name = "a" }').a.min() == -4
    assert "-4 looks like a code, but is read as a measurement" in caplog.text


def test_constraints_decide_about_a_code(tmp_path):
    content = "\n".join(map(str, ["a", *WEIGHTS, 999]))
    assert read(tmp_path, content, '{ name = "a", constraints = { maximum = 1000 } }').a.max() == 999
    with pytest.raises(ConfigError, match="999 is outside"):
        read(tmp_path, content, '{ name = "a", constraints = { maximum = 300 } }')


@pytest.mark.parametrize("cells", [WEIGHTS, [*WEIGHTS[1:], "hemolyzed"]])
def test_a_limit_that_only_a_partner_has_is_read_as_in_a_draft(tmp_path, caplog, cells):
    draft(tmp_path, egfr=cells)
    (partner := tmp_path / "partner.csv").write_text("weight,egfr,ill\n80,>90,0\n70,55,1\n")
    assert values(read_table(partner, tmp_path / "data.toml").egfr) == [90, 55]
    assert 'egfr.value_map = { ">90" = 90 }' in caplog.text


def test_laboratory_limits_are_kept_at_all_sites(tmp_path, caplog):
    fields, notes, frame = draft(tmp_path, egfr=[">90", ">90", "55"], band=["<40", "40-60", ">60"])
    assert (values(frame.egfr[:3]), fields["band"]["type"]) == ([90, 90, 55], "string")
    assert 'egfr.value_map = { ">90" = 90 }' in notes
    (partner := tmp_path / "partner.csv").write_text("weight;band;ill;egfr\n1;;0;≥ 120\n1;;0;<7,5\n1;;0;>90", "utf-8")
    (tmp_path / "own.toml").write_text('egfr.value_map = { ">90" = 100 }')
    assert values(read_table(partner, tmp_path / "data.toml").egfr) == [120, 7.5, 100]
    assert "'≥ 120', '<7,5'" in caplog.text


def test_a_stored_dictionary_with_codes_and_limits_is_read():
    folder = Path(__file__).parents[2] / "interop/released/dictionaries/codes-and-limits"
    frame = read_table(folder / "table.csv", folder / "data.toml")
    assert (values(frame.ferritin), values(frame.sex)) == ([999, None, 40], ["male", "female", "female"])


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("admitted", [20190314, 20201101, 0]),
        ("admitted", [14032019, 1112020]),
        ("admitted", [43538, 44136]),
        ("admitted", [1552521600, 1604188800]),
        ("RANDDT", [21622, 22220]),
        ("chart", np.arange(ROWS) * 3 + 5000),
    ],
)
def test_dates_and_record_numbers_are_left_out(tmp_path, name, cells):
    fields, notes, _ = draft(tmp_path, **{name: cells}, platelets=WEIGHTS * 3000, days_to_date=WEIGHTS * 50)
    assert [*fields] == ["weight", "platelets", "days_to_date", "ill"]
    assert f'add {{ name = "{name}" }}' in notes


def test_omop_concepts_are_categories_and_source_columns_are_left_out(tmp_path):
    fields, _, frame = draft(
        tmp_path,
        person_source_value=np.arange(ROWS) * 977,
        gender_concept_id=[8507, 8532, 0],
        gender_source_value=["M", "F", ""],
        day_of_birth=range(1, 29),
    )
    assert [*fields] == ["weight", "gender_concept_id", "ill"]
    assert values(frame.gender_concept_id[:3]) == ["8507", "8532", None]


def test_a_nearly_empty_count_is_not_drafted_as_a_boolean(tmp_path):
    assert draft(tmp_path, drinks=[0, 1, *[np.nan] * 98])[0]["drinks"] == {"unit": ""}
