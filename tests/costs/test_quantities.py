"""Quantities and addresses, as people type them and tools print them."""

from __future__ import annotations

import pytest

from lightning_slowmo.costs.quantities import Unreadable, address, bandwidth, count, duration, latency

SAME = {
    (
        bandwidth,
        1e8,
    ): "0.1GbE 100mbit 100Mbit/s 100mbps 100Mb/s 1e8bit 100_000kbit 0.1Gbps 12.5MB/s 12.5MBps 12.5e6B 100MBIT/s",
    (bandwidth, 8 * 2**20): "1MiB/s 8Mib/s 1024KiB",
    (latency, 2e-4): "0.2ms 200us 200µs 200μs 2e-4s .2ms 2E-1ms",
    (latency, 0): "0 0ms 0s",
    (duration, 0.17): "170 170ms 0.17s 1.7e+2",
    (count, 25_600_000): "25.6e6 25.6M 25600000 25_600_000 2.56E+7 0.0256B",
}


@pytest.mark.parametrize(("read", "value", "texts"), [(*key, texts.split()) for key, texts in SAME.items()])
def test_the_same_quantity_is_read_from_all_its_spellings(read, value, texts):
    assert [read(text) for text in texts] == pytest.approx([value] * len(texts), rel=1e-12)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("read", "value", "texts"),
    [
        (
            count,
            25_600_000,
            "25,6M|25,600,000|25.600.000|25 600 000|25\u202f600\u202f000|25'600'000|2,56,00,000|2,56e7",
        ),
        (count, 350_000, "350.000|350,000|350\u00a0000|0,35 M"),
        (bandwidth, 1.25e9, "1,25 Gbit/s|1 250 Mbit/s|1.250,0mbit|1,250.0mbit|156,25MB/s"),
        (latency, 2e-4, "0,2ms|0,200 ms|,2ms"),
        (latency, 1.234e-3, "1.234 ms"),
        (duration, 1.2345, "1234,5|1.234,5|1,234.5 ms|1,2345s"),
    ],
)
def test_decimal_commas_and_thousands_separators_are_read(read, value, texts):
    assert [read(text) for text in texts.split("|")] == pytest.approx([value] * len(texts.split("|")), rel=1e-12)


def test_a_point_that_may_separate_thousands_is_a_decimal_point_with_a_warning():
    with pytest.warns(UserWarning, match="read as 2.5Mbit/s. If you mean 2500Mbit/s, omit the point"):
        assert bandwidth("2.500 Mbit/s") == 2.5e6


def test_quantities_may_have_spaces_as_tools_print_them():
    assert bandwidth("943 Mbits/sec") == 943e6  # iperf3
    assert latency(" 0.031 ms ") == pytest.approx(31e-6)  # ping


@pytest.mark.parametrize(
    ("read", "text", "wanted"),
    [
        (bandwidth, "1G", "with a unit, such as 100mbit, 1Gb/s or 12.5MB/s, got '1G'"),  # bits or bytes?
        (bandwidth, "1e9", "with a unit"),
        (bandwidth, "0mbit", "above 0"),
        (bandwidth, "1e400gbit", "above 0"),
        (bandwidth, "1,000mbit", "'1,000mbit' is ambiguous: write 1mbit or 1000mbit"),
        (latency, "1,250 ms", "ambiguous: write 1.25ms or 1250ms"),
        (count, "4,8,16", "got '4,8,16'"),
        (count, "1.000,000.0", "above 0 and whole"),
        (count, "10 20", "got '10 20'"),
        (duration, "0,17", "must have a unit where it is below 1: 0,17s or 0,17ms"),
        (latency, "0.2", "with a unit of us, ms or s, or 0, got '0.2'"),
        (latency, "-1ms", "with a unit"),
        (duration, "0", "above 0"),
        (duration, "nan", "above 0"),
        (duration, "0.17", "must have a unit where it is below 1: 0.17s or 0.17ms"),
        (count, "2.5", "whole"),
        (count, "0", "above 0"),
    ],
)
def test_an_invalid_quantity_is_refused_with_a_clear_error(read, text, wanted):
    with pytest.raises(Unreadable, match=wanted):
        read(text)


def test_addresses_are_parsed():
    for host, texts in {"node0": "node0:29400 tcp://node0:29400 http://NODE0:29400/", "::1": "[::1]:29400"}.items():
        assert {address(text) for text in texts.split()} == {(host, 29400)}
    for text in (
        "node0",
        ":29400",
        "::1:29400",
        "node0 29400",
        "node0,29400",
        "node0:http",
        "node0:99999",
        "node0:1/a",
        "",
    ):
        with pytest.raises(ValueError, match=r"must be HOST:PORT, such as node0:29400, .* or \[::1\]:29400, got '"):
            address(text)
