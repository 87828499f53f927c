"""The dashboard, its login, and the health and metrics endpoints."""
