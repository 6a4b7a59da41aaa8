"""Gateways, which are members that train on behalf of light devices (docs/guides/operations/light-devices.md)."""
