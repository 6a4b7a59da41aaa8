"""Training script for every member: 3D segmentation of NIfTI volumes with MONAI.

It reads program/ and data/, writes to results/, and has no network access.
"""

import tempfile
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import torch
from monai import transforms
from monai.data import CacheDataset, DataLoader, create_test_image_3d
from monai.inferers import sliding_window_inference
from monai.losses import DiceCELoss, DiceLoss
from monai.metrics import compute_dice
from monai.networks.nets import UNet

from swarmp2p import ConfigError, SampleScores, SwarmCallback, partition_indices

# YOUR DATA: set SYNTHETIC to False. Every site then puts one volume per patient into data/imagesTr/, and its label map
# under the same file name into data/labelsTr/. Both directories may be symbolic links.
SYNTHETIC = True
CHANNELS = 1  # The number of modalities, which are the fourth axis of an image.
CLASSES = 2  # Label maps hold 0 for the background, and 1 to CLASSES - 1 for the structures.
SPACING = (1.5, 1.5, 1.5)  # The voxel size in millimeters to which every site resamples its volumes.
PATCH = (24, 24, 24)  # The size of a training patch in voxels. For real volumes, try (96, 96, 96).

KEYS = ("image", "label")
DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")
PREPARE = [  # predict.py prepares new volumes in the same way.
    transforms.LoadImaged(KEYS, ensure_channel_first=True, allow_missing_keys=True),
    transforms.Orientationd(KEYS, "RAS", labels=None, allow_missing_keys=True),
    transforms.Spacingd(KEYS, SPACING, mode=("bilinear", "nearest"), allow_missing_keys=True),
    transforms.NormalizeIntensityd("image", channel_wise=True),  # For CT, use ScaleIntensityRanged with a fixed window.
]


def make_model() -> Any:
    """YOUR MODEL. For real volumes, try channels=(16, 32, 64, 128, 256) and strides=(2, 2, 2, 2)."""
    return UNet(3, CHANNELS, CLASSES, channels=(8, 16, 32), strides=(2, 2), num_res_units=1).to(DEVICE)


def predict_probabilities(model: Any, image: Any) -> Any:
    """Return the probability of each class for every voxel of a prepared image."""
    with torch.no_grad():
        logits = sliding_window_inference(image[None], PATCH, 4, model.eval(), sw_device=DEVICE, device="cpu")
    return logits[0].softmax(dim=0)


def write_synthetic_volumes(folder: Path) -> None:
    """Write 60 noisy volumes with bright spheres, and their label maps."""
    rng = np.random.RandomState(0)
    for number in range(60):
        volumes = create_test_image_3d(
            24, 24, 24, num_objs=2, rad_max=7, rad_min=3, num_seg_classes=1, random_state=rng
        )
        image = volumes[0] + rng.normal(scale=0.5, size=volumes[0].shape)
        for name, volume in (("imagesTr", image.astype(np.float32)), ("labelsTr", volumes[1].astype(np.uint8))):
            (folder / name).mkdir(exist_ok=True)
            nibabel.save(nibabel.Nifti1Image(volume, np.diag([*SPACING, 1])), folder / name / f"{number}.nii")


def check_volume(path: Path) -> None:
    """Refuse an image that the model would silently segment as all background."""
    image = nibabel.load(path)
    spacing, unit = np.linalg.norm(image.affine[:3, :3], axis=0), image.header.get_xyzt_units()[0]
    if unit not in ("mm", "unknown") or not all(1 / 20 <= ratio <= 20 for ratio in spacing / SPACING):
        raise ConfigError(
            f"{path} has the voxel size {spacing} (unit: {unit}), but the model works at {SPACING} mm.",
            "Correct its header, which must give the size in millimeters.",
        )
    if invalid := np.count_nonzero(~np.isfinite(image.dataobj)):
        raise ConfigError(
            f"{path} has a NaN or infinite value in {invalid} of its voxels.", "Set them to the background's intensity."
        )


def list_cases(folder: Path) -> list[dict[str, Path]]:
    """Return the paths of each image and its label map, after checking that the two belong together."""
    images = sorted(path for path in folder.glob("imagesTr/[!.]*") if path.name.endswith((".nii", ".nii.gz")))
    if len(images) < 2:
        raise ConfigError(f"{folder}/imagesTr has fewer than two NIfTI files.", "Copy or link your volumes there.")
    cases = [{"image": path, "label": folder / "labelsTr" / path.name} for path in images]
    for case in cases:
        if not case["label"].exists():
            raise ConfigError(f"{case['label']} is missing.", "Give each image a label map with the same file name.")
        check_volume(case["image"])
        image, label = nibabel.load(case["image"]), nibabel.load(case["label"])
        if image.shape[:3] != label.shape[:3] or not np.allclose(image.affine, label.affine, atol=0.01):
            raise ConfigError(f"{case['label']} is not aligned with its image.", "Resample it to the image's voxels.")
        if not np.isin(label.dataobj, range(CLASSES)).all():
            raise ConfigError(
                f"{case['label']} has values other than 0 to {CLASSES - 1}.", "Relabel it, or change CLASSES."
            )
    return cases


def train(folder: Path) -> None:
    cases = list_cases(folder)
    cases = [
        cases[index] for index in partition_indices(cases)
    ]  # In a simulation, partition_indices() selects this member's cases.
    if len(cases) < 2:
        raise ConfigError("A simulated member has fewer than two cases.", "Simulate fewer members with --members.")
    augment = [
        transforms.SpatialPadd(KEYS, PATCH),
        transforms.RandCropByPosNegLabeld(KEYS, "label", PATCH, num_samples=2),
        transforms.RandShiftIntensityd("image", 0.1, prob=0.5),
    ]
    # Every fourth case is held out for testing. If the volumes do not fit into memory, pass a cache_rate below 1.
    test_set = CacheDataset(cases[::4], transforms.Compose(PREPARE), progress=False)
    pipeline = transforms.Compose([*PREPARE, *augment]).set_random_state(np.random.randint(2**31))
    train_set = CacheDataset([case for index, case in enumerate(cases) if index % 4], pipeline, progress=False)
    loader = DataLoader(train_set, batch_size=2, shuffle=True)

    model, loss = make_model(), DiceCELoss(to_onehot_y=True, softmax=True)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)  # For real volumes, try 0.001.

    def evaluate() -> SampleScores:
        """Return each test case's mean Dice over the structures, and its Dice loss, which selects the best model.

        An absent structure has a Dice of 1 unless it is predicted, so the Dice could favor a model that finds nothing.
        """
        one_hot = transforms.AsDiscrete(to_onehot=CLASSES)
        dice, losses = [], []
        for case in test_set:
            probabilities = predict_probabilities(model, case["image"])
            predicted = one_hot(probabilities.argmax(dim=0, keepdim=True))[None]
            truth = one_hot(case["label"])[None]
            dice.append(compute_dice(predicted, truth, include_background=False, ignore_empty=False).mean().item())
            losses.append(DiceLoss(include_background=False)(probabilities[None], truth).item())
        return SampleScores({"Dice": dice, "Dice loss": losses})

    with SwarmCallback(model=model, weight=len(train_set), evaluate=evaluate) as callback:
        while not callback.stopped:
            for batch in loader:
                optimizer.zero_grad()
                loss(model(batch["image"].to(DEVICE)), batch["label"].to(DEVICE)).backward()
                optimizer.step()
                callback.on_batch_end()
                if callback.stopped:
                    break
    # `model` now holds the weights that all members trained together.


if __name__ == "__main__":
    if not SYNTHETIC:
        train(Path("data"))
    elif any(path.name != "own.toml" for path in Path("data").glob("[!.]*")):
        raise ConfigError(
            "data/ is not empty, but the script would train on synthetic volumes.",
            "Set SYNTHETIC = False in program/train.py.",
        )
    else:
        with tempfile.TemporaryDirectory() as scratch:
            write_synthetic_volumes(Path(scratch))
            train(Path(scratch))
