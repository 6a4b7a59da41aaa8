"""Detecting the type of a file that a user passed by mistake."""

import pickle

import numpy as np
import pytest
from safetensors.numpy import save

from swarmp2p.core.file_detection import detect_file_kind, detect_non_model_file_type, detect_unexpected_file_type


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b"%PDF-1.7\n", "a PDF"),
        (pickle.dumps({"weight": 1}, protocol=2), "a pickle (as written by older versions of torch.save)"),
        (pickle.dumps({"weight": 1}, protocol=5), "a pickle"),
        (save({"weight": np.zeros(3)}), "a model"),
        (b"\n<!DOCTYPE html>\n<html>", "a web page"),
        (b"ab" * 32 + b"\r\n", "a secret key"),
        (b'name = "means"\n\n[chain]\nrpc = []\n', "a swarm.toml"),
        (b'{"version": 1, "vote": {}}', "a ballot"),
        (b'{"crypto": {}, "version": 3}', "a keystore"),
        (b'["vote"]', None),
        (b"{" * 100_000, None),
        (b"\xff\xfe\x00", None),
        (b"", None),
    ],
)
def test_file_kind_is_detected_from_content(data: bytes, kind: str | None) -> None:
    assert detect_file_kind(data) == kind
    assert detect_unexpected_file_type(data, "a ballot") == (None if kind == "a ballot" else kind)


def test_non_model_files_are_detected_from_eight_bytes() -> None:
    assert detect_non_model_file_type(b"import n") == "a text file"
    assert (
        detect_non_model_file_type(b"PK\x03\x04\0\0\0\0") == "a zip archive (as written by torch.save or numpy.savez)"
    )
    assert detect_non_model_file_type(b"\xff" * 8) is None
