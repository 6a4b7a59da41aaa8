"""Event lookup in the JSON lines of a local record."""

from swarmp2p.control.chain.history import event_name_of


def find(lines, name):
    """Return the last log of an event and its transaction."""
    line, log = [(line, log) for line in lines[1:] for log in line["logs"] if event_name_of(log) == name][-1]
    return log, line["transactions"].get(log["transactionHash"])
