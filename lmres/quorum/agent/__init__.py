"""The agents of ``mode: quorum``."""
