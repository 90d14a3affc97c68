"""Bring an unchanged program back to its exact training step after a failure. See README.md."""
