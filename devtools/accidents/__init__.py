"""A seeded operator with small disks, who has accidents and follows the advice (docs/internals/TESTING.md)."""
