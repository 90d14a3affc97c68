"""Steer the restarted program to the captured place in its loops."""
