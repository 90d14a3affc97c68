"""Snapshots under a URL. fsspec is imported with the first request, so a run with a folder never loads it."""

from lmres.gemini.files.bucket.failures import is_outage
from lmres.gemini.files.bucket.storage import Bucket

__all__ = ["Bucket", "is_outage"]
