"""The partition of the digits dataset among the demo's peers."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p.apps.demo.data import (
    DigitImageDataset,
    digit_classes_for_peer,
    held_out_dataset_path,
    part_of,
    split,
    training_data_path,
    write_datasets,
)

pytestmark = pytest.mark.integration


def test_four_peers_have_the_digits_that_the_readme_names() -> None:
    assert [digit_classes_for_peer(peer, 4) for peer in range(4)] == [(0, 1, 2), (3, 4), (5, 6, 7), (8, 9)]


@pytest.mark.parametrize("peers", [2, 3, 4, 7, 10, 11, 16])
def test_every_image_belongs_to_exactly_one_peer(peers: int) -> None:
    data, _ = split(0)
    parts = [part_of(data, peer, peers) for peer in range(peers)]
    assert sum(len(part.labels) for part in parts) == len(data.labels)
    rows = {image.tobytes() for part in parts for image in part.images}
    assert rows == {image.tobytes() for image in data.images}
    for peer, part in enumerate(parts):
        assert set(part.labels) == set(digit_classes_for_peer(peer, peers))


def test_held_out_images_cover_all_digits_and_are_not_trained_on() -> None:
    data, held_out = split(3)
    assert set(held_out.labels) == set(range(10))
    assert not {image.tobytes() for image in held_out.images} & {image.tobytes() for image in data.images}


def test_seed_determines_the_split() -> None:
    np.testing.assert_array_equal(split(5)[0].images, split(5)[0].images)
    assert not np.array_equal(split(5)[0].labels, split(6)[0].labels)


def test_each_peer_finds_its_own_part_in_its_home(tmp_path: Path) -> None:
    for peer in range(4):
        training_data_path(tmp_path, peer).parent.mkdir()
    write_datasets(tmp_path, 4, seed=1)
    data, held_out = split(1)
    np.testing.assert_array_equal(DigitImageDataset.load(held_out_dataset_path(tmp_path)).images, held_out.images)
    for peer in range(4):
        found, dealt = DigitImageDataset.load(training_data_path(tmp_path, peer)), part_of(data, peer, 4)
        np.testing.assert_array_equal(found.images, dealt.images)
        np.testing.assert_array_equal(found.labels, dealt.labels)
