"""The side of a peer that answers light devices and readers, who are not members."""
