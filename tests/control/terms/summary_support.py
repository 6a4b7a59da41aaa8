"""The minimal draft manifest, parsed, for tests of reviews."""

from swarmp2p.control.terms.manifest_file import parse_manifest
from tests.control.terms.manifest_support import MINIMAL

DRAFT = parse_manifest(MINIMAL)
