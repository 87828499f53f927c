"""`make check`: everything that CI does not run, unattended and resumable (docs/internals/TESTING.md)."""
