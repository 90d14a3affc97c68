"""Checkpoint storage at a URL. fsspec is imported on the first request, so runs with a local path never load it."""
