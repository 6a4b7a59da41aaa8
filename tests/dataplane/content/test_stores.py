import pytest

from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.testing.content_checks import check_content_store
from swarmp2p.testing.memory_content import MemoryStore


@pytest.mark.integration
def test_embedded_store_passes_the_conformance_check() -> None:
    check_content_store(EmbeddedStore)


@pytest.mark.integration
def test_memory_store_passes_the_conformance_check() -> None:
    check_content_store(MemoryStore, persistent=False)


def test_conformance_check_detects_a_store_that_loses_files() -> None:
    class Forgets(MemoryStore):
        def has(self, digest: bytes) -> bool:
            return False

    with pytest.raises(AssertionError):
        check_content_store(Forgets, persistent=False)
