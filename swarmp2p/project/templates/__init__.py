"""Starter scripts that `swarmp2p new` copies into a project. They run as they are and are meant to be edited."""
