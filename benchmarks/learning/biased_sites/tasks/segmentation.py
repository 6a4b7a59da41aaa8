"""Segmentation of small images with a U-Net. The masks are computed from real images, which are then degraded."""

from typing import Any

import numpy as np
import torch
from sklearn.datasets import load_digits, load_sample_images
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, interpolate, max_pool2d

import examples.fashion.__main__ as fashion
from benchmarks.learning.biased_sites.tasks.base import Task

IMAGE_SIZE = 14
CHANNELS = 8
GARMENT_IMAGES = 2000
GARMENT_GROUPS = np.array(["top", "long", "top", "long", "top", "accessory", "top", *["accessory"] * 3])
"""The group of each class of Fashion-MNIST: tops, trousers and dresses, or shoes and bags."""


def _convolution(inputs: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, CHANNELS, 3, padding=1), nn.BatchNorm2d(CHANNELS), nn.ReLU())


class _UNet(nn.Module):
    """A U-Net with two resolutions and one skip connection."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = _convolution(1)
        self.bottleneck = _convolution(CHANNELS)
        self.decoder = _convolution(2 * CHANNELS)
        self.head = nn.Conv2d(CHANNELS, 1, 1)

    def forward(self, images: Tensor) -> Any:
        fine = self.encoder(images)
        coarse = self.bottleneck(max_pool2d(fine, 2))
        return self.head(self.decoder(torch.cat([fine, interpolate(coarse, scale_factor=2)], 1)))


def _segmentation_task(images: Tensor, masks: Tensor, sources: Any, noise: float) -> Task:
    noisy = images + noise * torch.randn(images.shape, generator=torch.Generator().manual_seed(0))
    return Task(noisy, masks.float(), _UNet, sources, rates={"Adam": 0.003}, batch_size=4)


def garments() -> Task:
    """Find the garment in a noisy image of Fashion-MNIST. The sources are three groups of garments."""
    images, labels = (each[:GARMENT_IMAGES] for each in fashion.load("t10k"))
    images = avg_pool2d((images - images.min()) / (images.max() - images.min()), 2)
    return _segmentation_task(images, images > 0.1, GARMENT_GROUPS[labels.numpy()], noise=0.4)


def pen_strokes() -> Task:
    """Find a handwritten digit on a patch of a photograph. Each of two sources has one photograph and five digits."""
    pixels, labels = load_digits(return_X_y=True)
    ink = interpolate(torch.tensor(pixels / 16, dtype=torch.float32).view(-1, 1, 8, 8), IMAGE_SIZE, mode="bilinear")
    sources = labels // 5
    colors = torch.tensor(np.stack(load_sample_images().images), dtype=torch.float32)
    photographs = avg_pool2d(colors.mean(3) / 255, 2)
    patches = photographs.unfold(1, IMAGE_SIZE, 1).unfold(2, IMAGE_SIZE, 1)
    rng = np.random.default_rng(0)
    tops = rng.integers(patches.shape[1], size=len(labels))
    lefts = rng.integers(patches.shape[2], size=len(labels))
    backgrounds = patches[sources, torch.from_numpy(tops), torch.from_numpy(lefts)].unsqueeze(1)
    return _segmentation_task(backgrounds - 0.4 * ink, ink > 0.5, sources, noise=0.1)
