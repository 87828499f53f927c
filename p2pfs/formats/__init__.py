"""How content and records are encoded, named and ranked. It is pure, except that `crypt/` draws random bytes."""
