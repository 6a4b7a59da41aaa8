"""The measurement of the upload rate from acknowledged bytes."""

import socket

import pytest

from swarmp2p.dataplane.content.exchange.upload_meter import CAN_MEASURE, MIN_WINDOW_BYTES, UploadMeter


def measure(bytes_per_sample):
    meter = UploadMeter()
    for index, count in enumerate(bytes_per_sample):
        meter.record(count, index / 16)
    return meter.take_peak()


def test_peak_is_that_of_the_busiest_period():
    assert measure([0, *[50_000] * 30, *[500_000] * 5, *[10_000] * 30]) == 8e6


def test_burst_through_a_buffer_is_not_taken_for_the_links_rate():
    assert 800_000 <= measure([0, 128_000, *[50_000] * 30]) < 1e6


def test_small_upload_and_earlier_traffic_give_no_measurement():
    assert measure([10**9, 100_000, 100_000]) is None


def test_sampling_ends_when_only_messages_are_sent():
    meter = UploadMeter()
    assert [meter.record(count, now) for count, now in [(0, 0), (50_000, 0.5), (200, 1.0), (200, 1.5)]] == [
        True
    ] * 3 + [False]


@pytest.mark.skipif(not CAN_MEASURE, reason="needs Linux")
def test_kernel_reports_the_bytes_that_the_receiver_has_taken():
    meter = UploadMeter()
    with socket.create_server(("127.0.0.1", 0)) as server:
        sender = socket.create_connection(server.getsockname())
        with sender, server.accept()[0] as receiver:
            meter.sample([sender], 0.0)
            for _ in range(MIN_WINDOW_BYTES // 4096):
                sender.sendall(bytes(4096))
                receiver.recv(4096, socket.MSG_WAITALL)
            receiver.sendall(b"!")  # This reply carries the last acknowledgment.
            sender.recv(1)
            meter.sample([sender], 0.5)
    assert meter.take_peak() == 2 * MIN_WINDOW_BYTES
    assert meter.take_peak() is None
