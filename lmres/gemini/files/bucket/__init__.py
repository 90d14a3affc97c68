"""Snapshots under a URL. fsspec is imported with the first request, so a run with a folder never loads it."""
