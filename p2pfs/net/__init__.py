"""Networking on blocking sockets, with a deadline on every wait. This code depends on neither storage nor gevent."""
