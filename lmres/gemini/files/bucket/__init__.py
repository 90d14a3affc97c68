"""Checkpoint storage at a URL. fsspec is imported on the first request, so runs with a local path never load it."""

from lmres.gemini.files.bucket.failures import is_outage
from lmres.gemini.files.bucket.storage import Bucket
from lmres.system.deprecation import deprecate

__all__ = ["Bucket", "is_outage"]


deprecate(__name__, "Bucket", "is_outage")
