"""Durations as text for people."""


def format_duration(seconds: float) -> str:
    """Format a duration in seconds for display, such as "5 min"."""
    for unit, size in (("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 1 else f"{seconds:.1f} s"
