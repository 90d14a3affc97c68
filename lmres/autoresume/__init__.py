"""The layer that resumes unchanged programs, on top of the core in ``lmres.adapters``. See ``README.md``."""
