"""Measure this host's health through the kernel, NVML, test collectives and the user's health command."""
