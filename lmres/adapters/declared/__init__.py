"""Resume a program that starts its loop at the resume step by itself (``workers.resume: declared``)."""
