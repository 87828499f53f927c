"""The options that this project adds to pytest. setup.cfg loads them."""
