"""Between launchers on several hosts, every message arrives once and in order."""

import contextlib
import time

import pytest

from bagua_jax._internal.system.children import free_addresses
from bagua_jax.elastic import _host_links

pytestmark = pytest.mark.quick

pytest.importorskip("zmq")


def test_repeated_requests_arrive_once_and_a_wrong_secret_gets_no_answer(monkeypatch):
    monkeypatch.setattr(_host_links, "_RESEND_AFTER_S", 0)
    (address,) = free_addresses(1)
    with (
        contextlib.closing(_host_links.Listener(address, b"a" * 16)) as listener,
        contextlib.closing(_host_links.Link(address, b"b" * 16)) as mistaken,
        contextlib.closing(_host_links.Link(address, b"a" * 16)) as link,
    ):
        sent, echoed, until = [], [], time.monotonic() + 600
        while len(echoed) < 150 and time.monotonic() < until:
            for _ in range(3):
                sent.append({"number": len(sent)})
                echoed += link.exchange(sent[-1:])
            mistaken.exchange([{"number": -1}])
            for host, event in listener.events():
                listener.send(host, event)
            time.sleep(0.01)
    assert echoed[:150] == sent[:150] and not mistaken.answered
