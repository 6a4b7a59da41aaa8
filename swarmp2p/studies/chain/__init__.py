"""The blockchain that a consortium's sites run together."""
