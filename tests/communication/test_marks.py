"""Waits that overlap count once."""

from lightning_slowmo.communication.marks import Mark, Wait, Waits


def at(wall, cpu=0):
    mark = Mark()
    mark.wall, mark.cpu = wall, cpu
    return mark


def test_overlapping_waits_count_once_and_later_ones_stay():
    unfinished = Wait(at(8))
    waits = Waits([Wait(at(2), at(7)), Wait(at(1), at(4)), Wait(at(5), at(6)), unfinished, Wait(at(11), at(13))])
    assert [part.seconds for part in waits.take(at(10))] == [3, 3]
    unfinished.end = at(12)
    assert [part.seconds for part in waits.take(at(20))] == [4, 1]
    assert not waits


def test_the_time_in_which_the_cores_are_busy_is_no_wait(monkeypatch):
    monkeypatch.setattr("os.process_cpu_count", lambda: 8)
    assert Wait(at(0), at(10, cpu=8)).idle == 9
