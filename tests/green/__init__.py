"""Tests that need the gevent runtime. `pytest --greenlets` runs them in a process that is patched as a node is."""
