"""Helpers that `test_summary.py` shares with other tests."""

from swarmp2p.control.terms.manifest_file import parse_manifest
from tests.control.terms.manifest_support import MINIMAL

DRAFT = parse_manifest(MINIMAL)
