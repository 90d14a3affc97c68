"""The vault's transport layer: message channels, Unix sockets and the event loop."""
