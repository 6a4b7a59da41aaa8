"""The swarms in which `--peer-command` tests a peer. See docs/reference/protocol/peer-tests.md."""
