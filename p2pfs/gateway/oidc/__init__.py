"""OpenID Connect: verifies the tokens of configured providers, and logs people in with them."""
