"""Find the program's own variables, compare them after fast-forward, and write them back."""
