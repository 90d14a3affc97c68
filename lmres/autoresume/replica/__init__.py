"""Quorum mode's access to the program: capture a donor's training state, and restore it in a joining replica."""
