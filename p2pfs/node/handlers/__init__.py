"""Request handlers: one function for each wire verb, and the services they use."""
