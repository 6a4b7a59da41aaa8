"""Light devices and readers, which check in at a member's port instead of running a peer.

This package and all that it imports need only NumPy, safetensors and cryptography.
"""
