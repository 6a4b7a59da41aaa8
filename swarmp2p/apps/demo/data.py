"""The demo's handwritten digit images, divided among the peers so that no peer sees all ten digits.

When run as a script, this module writes the data into the peers' homes. That is a separate process because
scikit-learn, which supplies the images, takes seconds to import and is needed nowhere else.
"""

import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

DIGIT_CLASSES_FOR_FOUR_PEERS = ((0, 1, 2), (3, 4), (5, 6, 7), (8, 9))
HELD_OUT_FRACTION = 0.4
VALIDATION_STRIDE = 5
"""A peer validates on every fifth of its images."""


@dataclass(frozen=True)
class DigitImageDataset:
    """A set of digit images and their int64 labels. Each image is a row of 64 float32 values with mean 0 and standard
    deviation 1.
    """

    images: NDArray[np.float32]
    labels: NDArray[np.int64]

    def select(self, rows: NDArray[np.int64]) -> "DigitImageDataset":
        """Return the images and labels at the given row indices."""
        return DigitImageDataset(self.images[rows], self.labels[rows])

    def save(self, path: Path) -> None:
        """Write the images and labels to an .npz file."""
        np.savez(path, images=self.images, labels=self.labels)

    @classmethod
    def load(cls, path: Path) -> "DigitImageDataset":
        """Read images and labels from an .npz file that `save` wrote."""
        with np.load(path) as arrays:
            return cls(arrays["images"], arrays["labels"])


def training_data_path(folder: Path, peer: int) -> Path:
    """Return the path of a peer's training data, which is in its home directory where no other peer reads it."""
    return folder / f"peer{peer}" / "digits.npz"


def held_out_dataset_path(folder: Path) -> Path:
    """Return the path of the held-out images, which cover all ten digits. They neither train nor select a model."""
    return folder / "held-out.npz"


def digit_classes_for_peer(peer: int, peers: int) -> tuple[int, ...]:
    """Return the digits on which a peer trains. With more than ten peers, several peers share a digit."""
    if peers == 4:
        return DIGIT_CLASSES_FOR_FOUR_PEERS[peer]
    if peers <= 10:
        return tuple(int(digit) for digit in np.array_split(np.arange(10), peers)[peer])
    return (peer % 10,)


def part_of(data: DigitImageDataset, peer: int, peers: int) -> DigitImageDataset:
    """Return one peer's part of the digit images.

    Args:
        data: The complete training set.
        peer: The peer's index, starting at 0.
        peers: The total number of peers.

    Returns:
        The images of the peer's digits. With more than ten peers, those that share a digit get disjoint images.
    """
    rows = np.flatnonzero(np.isin(data.labels, digit_classes_for_peer(peer, peers)))
    if peers > 10:
        sharing = len(range(peer % 10, peers, 10))
        rows = rows[peer // 10 :: sharing]
    return data.select(rows)


def split_off_validation(own: DigitImageDataset) -> tuple[DigitImageDataset, DigitImageDataset]:
    """Divide a peer's images into those on which it trains and those with which it helps to select the best model."""
    is_validation = np.arange(len(own.labels)) % VALIDATION_STRIDE == 0
    return own.select(np.flatnonzero(~is_validation)), own.select(np.flatnonzero(is_validation))


def split(seed: int) -> tuple[DigitImageDataset, DigitImageDataset]:
    """Load scikit-learn's digit images, standardize them, and make a stratified split.

    Args:
        seed: The seed of the split.

    Returns:
        The training set and the held-out set.
    """
    from sklearn.datasets import load_digits
    from sklearn.model_selection import train_test_split

    images, labels = load_digits(return_X_y=True)
    # Standardize each image by itself, so that no peer needs statistics of the others' data.
    centered = images - images.mean(axis=1, keepdims=True)
    scaled = (centered / images.std(axis=1, keepdims=True)).astype(np.float32)
    train_images, test_images, train_labels, test_labels = train_test_split(
        scaled, labels.astype(np.int64), test_size=HELD_OUT_FRACTION, random_state=seed, stratify=labels
    )
    return DigitImageDataset(train_images, train_labels), DigitImageDataset(test_images, test_labels)


def write_datasets(folder: Path, peers: int, seed: int) -> None:
    """Write each peer's training data into its home directory, and the held-out set into `folder`."""
    data, held_out = split(seed)
    held_out.save(held_out_dataset_path(folder))
    for peer in range(peers):
        part_of(data, peer, peers).save(training_data_path(folder, peer))


if __name__ == "__main__":
    write_datasets(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
