"""The version of swarmp2p. The build reads it from this file."""

VERSION = "0.6.0"
