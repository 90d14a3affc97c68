"""The protocol between agents: records, rounds and plans. Pure: no clock, thread, socket or file."""
