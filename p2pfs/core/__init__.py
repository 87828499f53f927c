"""Pure logic and formats, with no sockets, files, clocks, threads, randomness or gevent (tests/test_layers.py)."""
