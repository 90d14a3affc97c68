"""The directory that is put on a worker's ``PYTHONPATH``, so that Python runs its ``sitecustomize`` at startup."""
