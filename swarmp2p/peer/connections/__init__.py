"""A peer's connections: its dialer, TLS and libp2p streams, relaying, and IPFS."""
