"""Track the positions of data loaders, and restore them in a restarted program.

In this package, a *stream* is an ``IterableDataset`` or its iterator, and a *worker* is a DataLoader worker process.
"""
