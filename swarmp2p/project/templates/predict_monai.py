"""Segment a new volume with the trained model. This file is in program/, so every member receives it."""

import argparse
from pathlib import Path

import nibabel
import numpy as np
from monai import transforms
from monai.data import MetaTensor
from safetensors.torch import load_file
from train import PREPARE, check_volume, make_model, predict_probabilities

from swarmp2p import ConfigError

parser = argparse.ArgumentParser(description="Segment a NIfTI volume with the trained model.")
parser.add_argument("image", type=Path, help="the volume to segment")
parser.add_argument("out", type=Path, help="the label map to write, such as labels.nii.gz")
parser.add_argument("--model", type=Path, default="best_model.safetensors", help="default: %(default)s")
arguments = parser.parse_args()
for path in (arguments.image, arguments.model):
    if not path.is_file():
        parser.error(f"{path} does not exist.")
if arguments.out.exists() or not arguments.out.name.endswith((".nii", ".nii.gz")):
    parser.error(f"{arguments.out} must be a new file whose name ends in .nii or .nii.gz.")
try:
    check_volume(arguments.image)
except ConfigError as error:
    parser.error(str(error))

model = make_model()
model.load_state_dict(load_file(arguments.model))
prepared = transforms.Compose(PREPARE)({"image": arguments.image})["image"]
probabilities = MetaTensor(predict_probabilities(model, prepared.as_tensor()), affine=prepared.affine)

# Undo the resampling, so that the label map has the voxels and the orientation of the original image.
original = transforms.LoadImage(ensure_channel_first=True)(arguments.image)
labels = transforms.ResampleToMatch()(probabilities, original).argmax(dim=0).numpy().astype(np.uint16)
nibabel.save(nibabel.Nifti1Image(labels, original.affine.numpy()), arguments.out)
print(f"Wrote {arguments.out}. Voxels in each class: {np.bincount(labels.ravel()).tolist()}")
