"""The MONAI template's checks of a volume."""

import nibabel
import numpy as np
import pytest

from swarmp2p import ConfigError
from swarmp2p.project.templates.train_monai import check_volume


def save_volume(folder, voxel=0.0, spacing=(0.4, 0.4, 8), unit="mm"):
    volume = np.ones((4, 4, 4), np.float32)
    volume[0, 0, 0] = voxel
    image = nibabel.Nifti1Image(volume, np.diag([*spacing, 1]))
    image.header.set_xyzt_units(unit)
    nibabel.save(image, path := folder / "new.nii.gz")
    return path


def test_a_volume_with_thick_slices_is_accepted(tmp_path):
    check_volume(save_volume(tmp_path))


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ({"voxel": np.nan}, "NaN or infinite"),
        ({"voxel": np.inf}, "NaN or infinite"),
        ({"spacing": [0.001] * 3}, "voxel size"),
        ({"spacing": [1, 1, 1000]}, "voxel size"),
        ({"unit": "meter"}, "voxel size"),
    ],
)
def test_an_unusable_volume_is_refused_by_name(tmp_path, fault, problem):
    with pytest.raises(ConfigError, match=rf"new\.nii\.gz .*{problem}"):
        check_volume(save_volume(tmp_path, **fault))
