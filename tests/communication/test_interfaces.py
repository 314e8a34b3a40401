"""gloo uses the network that the job was given."""

import os
import socket

import pytest

from lightning_slowmo.communication.interfaces import INTERFACE, address_of, describe_interface, name_interface


@pytest.fixture(autouse=True)
def interfaces(monkeypatch):
    """A machine as Debian sets it up, with an interface for other machines."""
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(socket, "gethostbyname", lambda _: "127.0.1.1")
    own = [(name, address_of(name)) for _, name in socket.if_nameindex()]
    return [(name, address) for name, address in own if address and not address.startswith("127.")]


@pytest.mark.parametrize("host_address", ["127.0.1.1", "192.0.2.7"])
def test_the_interface_with_the_route_to_the_first_node_is_chosen(interfaces, monkeypatch, host_address):
    monkeypatch.setattr(socket, "gethostbyname", lambda _: host_address)
    if not interfaces:
        pytest.skip("this machine has no network")
    name, address = interfaces[0]
    monkeypatch.setenv("MASTER_ADDR", address)
    name_interface()
    assert os.environ.pop(INTERFACE) == name
    os.environ.update({INTERFACE: "mine", "NCCL_SOCKET_IFNAME": name})
    name_interface(address)
    assert os.environ[INTERFACE] == "mine"


def test_no_interface_is_chosen_on_one_node():
    name_interface("127.0.0.1")
    assert INTERFACE not in os.environ
    assert describe_interface() == "lo"


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [("ib", "ib10"), ("=ib1", "ib1"), ("eth", "eth1"), ("wg,=x,eth0", "eth0"), ("^eth", "ib10"), ("^=eth1", "eth0")],
)
def test_the_interface_of_nccl_precedes_the_route(monkeypatch, pattern, expected):
    module, names = "lightning_slowmo.communication.interfaces", ["lo", "docker0", "eth0", "eth1", "ib10", "ib1"]
    monkeypatch.setattr(f"{module}._addressed_interfaces", lambda: names)
    monkeypatch.setattr(f"{module}._interface_towards", lambda _: "eth1")
    os.environ["NCCL_SOCKET_IFNAME"] = pattern
    name_interface()
    assert os.environ[INTERFACE] == describe_interface() == expected


def test_an_unknown_interface_of_nccl_is_reported():
    os.environ["NCCL_SOCKET_IFNAME"] = "no-such-one"
    with pytest.warns(UserWarning, match="NCCL_SOCKET_IFNAME=no-such-one matches no interface"):
        name_interface()
    assert INTERFACE not in os.environ


def test_an_interface_has_its_address_and_an_unknown_one_has_none():
    assert address_of("lo") in ("127.0.0.1", None)
    assert address_of("no-such-one") is None
