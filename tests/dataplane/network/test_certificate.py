"""Certificates of members whose clocks differ."""

from datetime import UTC, datetime, timedelta

import pytest
from libp2p.security.tls import certificate

from swarmp2p.common.identity import Key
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
