"""The verbs on credentials: keys, tokens, certificates, share links and invitations."""
