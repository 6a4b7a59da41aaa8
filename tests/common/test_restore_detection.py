"""A copied directory counts as restored, and one that was only renamed or given other permissions does not."""

import shutil

from swarmp2p.common.restore_detection import MARKER_FILE, mark_as_original, was_restored


def test_copy_counts_as_restored_until_it_is_marked(tmp_path):
    (original := tmp_path / "original").mkdir()
    assert not was_restored(original)
    mark_as_original(original)
    copy = shutil.copytree(original, tmp_path / "copy")
    while (copy / MARKER_FILE).stat().st_ctime_ns == (original / MARKER_FILE).stat().st_ctime_ns:
        (copy / MARKER_FILE).touch()  # The kernel's clock has not ticked yet.
    assert (was_restored(original), was_restored(copy)) == (False, True)
    mark_as_original(copy)
    assert not was_restored(copy)


def test_renamed_directory_is_the_original_until_its_marker_is_deleted(tmp_path):
    (original := tmp_path / "original").mkdir()
    mark_as_original(original)
    (original / MARKER_FILE).chmod(0o660)
    moved = original.rename(tmp_path / "moved")
    assert not was_restored(moved)
    (moved / MARKER_FILE).unlink()
    assert was_restored(moved)
