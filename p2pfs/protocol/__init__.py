"""The wire protocol, as both of its ends need it: verbs, their rights, and their encoding. Pure."""
