"""Request handlers: one function for each wire verb. No handler imports another."""
