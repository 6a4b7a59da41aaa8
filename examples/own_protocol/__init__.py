"""An application that adds a protocol of its own to its peers."""
