"""The interface that a training framework implements, and the registry of frameworks."""
