"""A newcomer who has only the manual, on machines that systemd boots (`make check ARGS=manual`)."""
