"""What an agent says: its events and log lines."""
