"""Keep the outputs of a program complete across a restart."""
