"""Tells the operator when the cluster's health changes, without a monitoring system."""
