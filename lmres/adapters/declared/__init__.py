"""Protect a program that calls ``Session.restore`` and ``Session.end_step``."""
