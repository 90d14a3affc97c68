"""Build the components of an agent, and drive them from its control cycles."""
