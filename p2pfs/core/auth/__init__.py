"""Roles, permissions, HTTP tokens and invitations."""
