"""Walk what a program holds in its variables, and write it back in another process. See the README."""
