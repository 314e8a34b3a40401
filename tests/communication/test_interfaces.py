"""Gloo connects by an interface that other machines reach, also where a machine's name leads to itself."""

import os
import socket

import pytest

from lightning_slowmo.communication.interfaces import INTERFACE, address_of, name_interface


@pytest.fixture(autouse=True)
def interfaces(monkeypatch):
    """A machine as Debian sets it up, with an interface for other machines."""
    monkeypatch.delenv(INTERFACE, raising=False)
    monkeypatch.setattr(socket, "gethostbyname", lambda _: "127.0.1.1")
    own = [(name, address_of(name)) for _, name in socket.if_nameindex()]
    return [(name, address) for name, address in own if address and not address.startswith("127.")]


def test_the_interface_with_the_route_to_the_first_node_is_chosen(interfaces, monkeypatch):
    if not interfaces:
        pytest.skip("this machine has no network")
    name, address = interfaces[0]
    monkeypatch.setenv("MASTER_ADDR", address)
    name_interface()
    assert os.environ.pop(INTERFACE) == name
    monkeypatch.setenv(INTERFACE, "mine")
    name_interface(address)
    assert os.environ[INTERFACE] == "mine"


def test_no_interface_is_chosen_on_one_node_or_for_a_routable_host_name(interfaces, monkeypatch):
    name_interface("127.0.0.1")
    monkeypatch.setattr(socket, "gethostbyname", lambda _: "10.0.0.7")
    for _, address in interfaces:
        name_interface(address)
    assert INTERFACE not in os.environ


def test_an_interface_has_its_address_and_an_unknown_one_has_none():
    assert address_of("lo") in ("127.0.0.1", None)
    assert address_of("no-such-one") is None
