"""Helpers of the end-to-end tests: clusters of real agents, hosts, schedulers, and modules that plant a condition."""
