"""Quantities and addresses, as people type them and tools print them."""

import sys

import pytest

from lightning_slowmo.costs.quantities import Unreadable, address, bandwidth, count, duration, function, latency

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


@pytest.mark.parametrize(
    ("read", "texts"),
    [
        (count, "25,6M|25,600,000|25.600.000|25 600 000|25\u202f600\u202f000|25'600'000|2,56e7|4,8,16|350\u00a0000"),
        (bandwidth, "1,25 Gbit/s|1 250 Mbit/s|1.250,0mbit|1,250.0mbit|1,000mbit|1\u2019000mbit"),
        (latency, "0,2ms|1,250 ms|,2ms"),
        (duration, "0,17|1234,5|1.234,5|1,234.5 ms"),
    ],
)
def test_commas_and_thousands_separators_are_refused(read, texts):
    for text in texts.split("|"):
        with pytest.raises(Unreadable, match="no comma or thousands separator"):
            read(text)


def test_quantities_may_have_spaces_as_tools_print_them():
    assert bandwidth("943 Mbits/sec") == 943e6  # iperf3
    assert latency(" 0.031 ms ") == pytest.approx(31e-6)  # ping
    assert latency("1.230 ms") == pytest.approx(1.23e-3)


@pytest.mark.parametrize(
    ("read", "text", "wanted"),
    [
        (bandwidth, "1G", "with a unit, such as 100mbit, 1Gb/s or 12.5MB/s, got '1G'"),  # bits or bytes?
        (bandwidth, "1e9", "with a unit"),
        (bandwidth, "0mbit", "above 0"),
        (bandwidth, "1e400gbit", "above 0"),
        (count, "350.000", "whole, such as 32"),  # 350, or 350 thousand?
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


def test_a_function_is_found_in_any_file_and_errors_of_its_module_keep_their_traceback(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "2-layers.py").write_text("def make(): return 2")
    (tmp_path / "lacks_a_package.py").write_text("import not_installed")
    assert function("2-layers.py:make")() == 2
    for text in "lacks_a_package:make", "lacks_a_package.py:make":
        with pytest.raises(ModuleNotFoundError, match="not_installed"):
            function(text)
    for text in "2-layers.py:mak", "absent.py:make", "json.absent:make", "json:__name__", "json", ":", "":
        with pytest.raises(Unreadable, match="found no function"):
            function(text)
