"""The stored format of a snapshot, as typed records. No module here imports torch."""
