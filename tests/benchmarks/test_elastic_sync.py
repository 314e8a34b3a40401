"""What a sync of elastic workers costs: a small run."""

import pytest

from benchmarks.elastic.elastic_sync import main


@pytest.mark.processes
def test_the_traffic_of_the_rendezvous_server_is_counted(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["elastic_sync", "--workers", "3", "--syncs", "3"])
    main()
    _, line = capsys.readouterr().out.splitlines()
    workers, own, rendezvous, messages, kb, memory = map(float, line.split())
    assert workers == 3
    assert 0 < own < 1000
    assert 0 < rendezvous < 1000
    # Each worker asks, is told of the others, reports, and is told the result; before, it may call all others.
    assert 4 * 3 < messages <= 5 * 3 + 3**2
    # It describes itself in 250 to 2,000 bytes, and gets what all have said.
    assert 0.25 < kb / (3 + 3**2) < 2
    assert 10 < memory < 100
