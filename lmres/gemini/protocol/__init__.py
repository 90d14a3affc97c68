"""Where copies go, which steps are safe, and which state is restored. Pure."""
