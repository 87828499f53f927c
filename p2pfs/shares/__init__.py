"""Share links, which open a file or a folder to whoever has the URL."""
