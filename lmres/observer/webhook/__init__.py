"""Post notifications to the URL in ``observe.webhook``.

Notifications cover incidents, loss of protection, a lack of standbys, and the end of the run.

- ``messages`` turns each agent's events into messages. Agents that observe the same occurrence derive the same key.
- ``claims`` deduplicates them: the first agent to claim a key in the store posts the message.
- ``payload`` builds the JSON body for each chat service.
- ``delivery`` sends the HTTP request.
- ``notifier`` runs all of this on background threads, so that the agent is not blocked.
"""
