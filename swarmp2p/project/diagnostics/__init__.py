"""The checks of `swarmp2p check`, and the event log behind a support bundle."""
