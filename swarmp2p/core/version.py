"""The version of swarmp2p, which the build reads from this file, and the number of its protocol."""

VERSION = "0.7.0"
PROTOCOL = 2
"""Members train together only if they have the same number. Raise it when an existing message changes its meaning."""
UNNUMBERED_PROTOCOL = 1
"""The number of a release of swarmp2p that states none."""
