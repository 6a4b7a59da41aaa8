"""Write the synthetic NIfTI volumes of two hospitals: python -m examples.segmentation FOLDER."""

import argparse
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
from numpy.typing import NDArray

FIELD_OF_VIEW = 48
"""The edge of a volume in millimeters."""
SCANNERS: dict[str, dict[str, Any]] = {
    "north": {"cases": 32, "spacing": (1.5, 1.5, 1.5), "tissue": 100, "lesion": 160, "noise": 25},
    "south": {"cases": 24, "spacing": (-1.2, 1.2, 2.0), "tissue": 700, "lesion": 950, "noise": 130},
}
"""Each hospital's number of cases, voxel size and intensities. A negative size means that the axis is reversed."""


def scan(hospital: str, rng: np.random.Generator) -> tuple[NDArray[np.float32], NDArray[np.uint8]]:
    """Return a noisy volume with one or two ellipsoid lesions, and its label map."""
    scanner = {name: np.asarray(value) for name, value in SCANNERS[hospital].items()}
    axes = [np.arange(0, FIELD_OF_VIEW, abs(size)) for size in scanner["spacing"]]
    positions = np.stack(np.meshgrid(*axes, indexing="ij"), axis=-1)
    label = np.zeros(positions.shape[:3], bool)
    for _ in range(rng.integers(1, 3)):
        center, radii = rng.uniform(12, FIELD_OF_VIEW - 12, 3), rng.uniform(5, 11, 3)
        label |= (((positions - center) / radii) ** 2).sum(axis=-1) < 1
    image = rng.normal(np.where(label, scanner["lesion"], scanner["tissue"]), scanner["noise"])
    return image.astype(np.float32), label.astype(np.uint8)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    folder, rng = parser.parse_args().folder, np.random.default_rng(0)
    for hospital, scanner in SCANNERS.items():
        affine = np.diag(np.append(scanner["spacing"], 1))
        files = [(f"imagesTr/{number}", f"labelsTr/{number}") for number in np.arange(scanner["cases"])]
        for names in [*files, ("new", "new_truth")]:
            for name, volume in zip(names, scan(hospital, rng), strict=True):
                (path := folder / hospital / f"{name}.nii.gz").parent.mkdir(parents=True, exist_ok=True)
                nibabel.save(nibabel.Nifti1Image(volume, affine), path)
        print(f"Wrote {len(files)} cases and one new volume to {folder / hospital}.")


if __name__ == "__main__":
    main()
