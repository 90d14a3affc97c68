"""Interpret the variables with which a job selects its network devices."""


def is_selected(selector: str, name: str) -> bool:
    """Return whether a value of ``NCCL_IB_HCA`` or ``NCCL_SOCKET_IFNAME`` allows this port or interface.

    The selector lists name prefixes. A leading ``=`` requires exact names, and a leading ``^`` excludes the matches.
    """
    is_exclusion = selector.startswith("^")
    listed = selector.removeprefix("^")
    is_exact = listed.startswith("=")
    entries = [entry for entry in listed.removeprefix("=").split(",") if entry]
    if not entries:
        return True

    device, _, port = name.partition(":")
    for entry in entries:
        entry_device, _, suffix = entry.partition(":")
        entry_port, _, _ = suffix.partition(":")
        device_matches = device == entry_device or (not is_exact and device.startswith(entry_device))
        if device_matches and entry_port in ("", port):
            return not is_exclusion
    return is_exclusion
