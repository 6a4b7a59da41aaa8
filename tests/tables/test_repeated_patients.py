"""A patient with several rows must not count as several patients."""

import re

import pandas as pd
import pytest

from swarmp2p import ConfigError, read_table
from swarmp2p.ml.tabular.data_dictionary import SiteSettings, read_data_dictionary
from swarmp2p.statistics.analyses.site_table import read_site_table

PATIENTS = [1, 1, 2, 3]


def write(folder, head, **columns):
    pd.DataFrame({"age": [50, 51, 60, 70], **columns}).to_csv(folder / "t.csv", index=False)
    (folder / "data.toml").write_text(f'{head}\nfields = [{{ name = "age" }}]')
    return folder / "t.csv", folder / "data.toml"


def test_training_needs_to_know_whether_a_repeated_number_is_the_missing_identifier(tmp_path):
    files = write(tmp_path, 'patientId = "pseudonym"', id=PATIENTS)
    with pytest.raises(ConfigError, match="'id' has repeated values") as refusal:
        read_table(*files, by_patient=True)
    for line, patients in zip(re.findall(r'\w+\.column = "\w*"', str(refusal.value)), (3, 4), strict=True):
        (tmp_path / "own.toml").write_text(line)
        assert read_table(*files, by_patient=True).index.nunique() == patients


@pytest.mark.parametrize("other", [{"MRN": PATIENTS}, {"MRN": [1, 1, None, None]}, {"id": [7] * 4}])
def test_repeated_measurements_of_counted_patients_pass(tmp_path, other):
    table, dictionary = write(tmp_path, 'patientId = "pseudonym"', pseudonym=PATIENTS, **other)
    assert read_site_table(table, read_data_dictionary(dictionary), SiteSettings()).pseudonym.nunique() == 3


def test_visits_cannot_stand_for_patients(tmp_path):
    table, dictionary = write(tmp_path, 'patientId = "visit"', visit=range(4), MRN=PATIENTS)
    with pytest.raises(ConfigError, match=r'set visit\.column = "MRN"'):
        read_site_table(table, read_data_dictionary(dictionary), SiteSettings())
