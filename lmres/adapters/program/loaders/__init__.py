"""Note where the iterators of data loaders are, and move those of a new process there."""
