"""The stored form of erasure coding: stripes, their maps, and the code."""
