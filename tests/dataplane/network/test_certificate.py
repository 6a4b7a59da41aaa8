"""Certificates of members whose clocks differ."""

from datetime import UTC, datetime, timedelta

import pytest
from libp2p.security.tls import certificate

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network import peer_ids
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate


@pytest.mark.parametrize("days", [-400, 0, 400])
def test_certificate_is_accepted_despite_clock_skew(days: int, monkeypatch: pytest.MonkeyPatch) -> None:
    class SkewedDatetime(datetime):
        @classmethod
        def now(cls, tz: object = None) -> datetime:  # type: ignore[override]
            return datetime.now(UTC) + timedelta(days=days)

    key = Key.from_seed("alice")
    der, _ = create_member_tls_certificate(key.secret)
    monkeypatch.setattr(certificate, "datetime", SkewedDatetime)
    assert account_from_certificate(der) == key.address


def test_unset_clock_connects_and_is_named_for_a_certificate_of_an_earlier_release(monkeypatch) -> None:
    class UnsetDatetime(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.fromtimestamp(0, UTC)

    key = Key.from_seed("alice")
    current, _ = create_member_tls_certificate(key.secret)
    monkeypatch.setattr(peer_ids, "_CERTIFICATE_VALIDITY_PERIOD", (datetime(2000, 1, 1), datetime(2999, 12, 31)))
    earlier, _ = create_member_tls_certificate(key.secret)
    for module in (certificate, peer_ids):
        monkeypatch.setattr(module, "datetime", UnsetDatetime)
    assert account_from_certificate(current) == key.address
    message = peer_ids.describe_tls_interception(earlier)
    assert "clock shows 1970-01-01" in message
    assert "intercepted" not in message
