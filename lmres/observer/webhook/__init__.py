"""``observe.webhook``: post incidents, lost protection, the lack of standbys and the end of the run to a URL.

Every agent turns its events into messages (``messages``). Agents that see the same thing give it the same key, and the
first one that claims the key in the store posts it (``claims``). ``payload`` is the JSON for each chat service,
``delivery`` the HTTP request, and ``notifier`` has the threads that keep all this away from the agent.
"""
