"""Verify that a resume continues the same training, and agree on the result with all ranks. See README.md."""
