"""A server process ends at a MemoryError, wherever that is raised, and at no other error."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, threading, gevent
from unittest.mock import Mock
from p2pfs import green
from p2pfs.base import logs, out_of_memory

def fail():
    raise {error}

class Doomed:
    __del__ = lambda self: fail()

def respond():
    from p2pfs.gateway.http.server import ResponseWriter
    writer = ResponseWriter(Mock(send=lambda data, _: len(data)), Mock(target="/"), Mock())
    writer.start("200 OK", [("Content-Length", "2")])
    try:
        writer.write(make() for make in (lambda: b"1", fail))
    except Exception as error:
        writer.fail(error)
    assert writer.is_cut_off

out_of_memory.exit_on_memory_error()
logs.set_up("error", "text")
{place}
gevent.sleep(0)
"""
PLACES = {
    "greenlet": "green.Group('group').spawn('name', fail).join()",
    "event loop": "gevent.get_hub().loop.run_callback(fail)",
    "thread": "(thread := threading.Thread(target=fail)).start(); thread.join()",
    "finalizer": "Doomed()",
    "response that has begun": "respond()",
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("error", "code"), [("MemoryError", 1), ("KeyError", 0)])
def test_exit(place: str, error: str, code: int) -> None:
    program = PROGRAM.format(error=error, place=PLACES[place])
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, "out of memory" in done.stderr, error in done.stderr) == (code, bool(code), True)
