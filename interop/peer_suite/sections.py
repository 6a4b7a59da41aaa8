"""The sections of the specification that a failure can name, and the error that names one."""

from enum import StrEnum


class Section(StrEnum):
    """A page of the manual and the anchor of a heading, relative to the checkout."""

    TASK = "docs/reference/protocol/peer-tests.md#the-task"
    TICKETS = "docs/reference/protocol/joining.md#ticket-requests"
    ENROLLMENT = "docs/reference/protocol/joining.md#enroll-with-an-invitation"
    TERMS = "docs/reference/protocol/joining.md#check-the-terms"
    CONTRACT = "docs/reference/protocol/joining.md#check-the-contract"
    CONNECTIONS = "docs/reference/protocol/network.md#connections"
    CONTENT = "docs/reference/protocol/network.md#requests-by-name"
    MESSAGES = "docs/reference/protocol/network.md#messages"
    GOSSIP = "docs/reference/protocol/network.md#direct-delivery-and-gossip"
    UPDATES = "docs/reference/protocol.md#functions"
    TRAIN_ONLY = "docs/reference/protocol.md#members-that-only-train"
    FAILOVER = "docs/reference/protocol.md#duty-and-failover"
    EXCLUSION = "docs/reference/protocol.md#objections-and-exclusion"
    ATTESTING = "docs/reference/protocol.md#attesting-and-finalizing"
    MERGE_RULES = "docs/reference/protocol.md#merge-rules"
    FINAL_MODEL = "docs/reference/protocol.md#serving-the-final-model"
    CRASH_SAFETY = "docs/reference/protocol.md#10-crash-safety-and-invariants"
    VERIFICATION = "docs/reference/protocol/contract-interface.md#verify-a-merge"
    DEVICE_TASK = "docs/reference/protocol/device-tests.md#the-task"
    DEVICE_CONNECTIONS = "docs/reference/protocol/light-devices.md#connections"
    DEVICE_MESSAGES = "docs/reference/protocol/light-devices.md#messages"
    DEVICE_PASS = "docs/reference/protocol/light-devices.md#the-pass"
    DEVICE_DOWNLOADS = "docs/reference/protocol/light-devices.md#downloads"
    DEVICE_DIFFERENCE = "docs/reference/protocol/light-devices.md#the-difference"
    DEVICE_UPLOADS = "docs/reference/protocol/light-devices.md#uploads"
    DEVICE_MOVES = "docs/reference/protocol/light-devices.md#devices-that-move"


class Violation(Exception):
    """The error for a peer that does not behave as a section of the specification says."""

    def __init__(self, problem: str, section: Section) -> None:
        super().__init__(f"{problem} See {section}")
        self.section = section
