"""Fitting a member's multiaddrs into the contract's size limit."""

import pytest

from swarmp2p.control.chain.enrollment import require_multiaddrs_fit_contract, trim_multiaddrs_to_contract_limit
from swarmp2p.core.errors import ConfigError


def test_multiaddrs_are_trimmed_to_the_contract_limit() -> None:
    many = [f"/ip6/2001:db8::{number}/tcp/4001/p2p/{'x' * 53}" for number in range(6)]
    kept = trim_multiaddrs_to_contract_limit(many)
    assert kept == many[:3]
    assert len("\n".join(kept)) <= 256 < len("\n".join(many[:4]))
    assert trim_multiaddrs_to_contract_limit(many[:1]) == many[:1]
    assert trim_multiaddrs_to_contract_limit([]) == []
    assert trim_multiaddrs_to_contract_limit(["x" * 256]) == ["x" * 256]


def test_single_oversized_multiaddr_is_not_trimmed() -> None:
    assert trim_multiaddrs_to_contract_limit(["x" * 257]) == ["x" * 257]


def test_announced_multiaddrs_over_the_limit_are_rejected() -> None:
    require_multiaddrs_fit_contract(["x" * 100, "y" * 155])
    with pytest.raises(ConfigError, match="take 257 bytes"):
        require_multiaddrs_fit_contract(["x" * 100, "y" * 156])
