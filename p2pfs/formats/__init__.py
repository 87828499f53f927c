"""How content and records are encoded, named and ranked. All of it is pure: values in, values out."""
