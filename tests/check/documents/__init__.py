"""The lint of the documents: ``python -m tests.check.documents``. Each check yields the problems that it finds."""
