"""The data path: writes and reads blocks and files, on the local disk and on other nodes."""
