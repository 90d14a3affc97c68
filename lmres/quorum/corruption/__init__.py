"""Detect silent data corruption in quorum mode, by comparing state digests and replay results between replicas."""
